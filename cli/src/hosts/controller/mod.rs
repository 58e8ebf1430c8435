//! Prepares the hosts from the user's machine, and has the first one run the command.

mod download;
mod job;
mod login;
mod relay;

use std::path::PathBuf;

use futures_util::future::{join_all, try_join_all};
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_process::ShutdownSignals;
use windlass_transport::{Role, RunAuthority};

use super::hardware::host_and_port;
use super::message::{Host, HostInfo, Message, REMOVED};
use super::{files, selection};
use crate::args::HostSpec;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::run_dir::PLAN_FILE;
use crate::ui::format::pluralize;
use crate::ui::warning_names::IGNORE_VARIABLE;
use crate::ui::{remark, remark_once};
use download::Downloads;
pub(crate) use job::Job;
use login::Login;

/// Runs a job, and returns the exit code of its leader.
///
/// # Errors
/// If a host cannot be prepared or is lost, or the results cannot be saved.
pub(crate) async fn run(job: &Job) -> Outcome<u8> {
    let mut signals = ShutdownSignals::listen().or_exit(Exit::System)?;
    let mut logins = tokio::select! {
        logins = try_join_all(job.hosts.iter().map(|host| Login::open(host, job.setup.as_deref()))) => logins?,
        () = signals.next() => return Err(interrupted()),
    };
    let result = async {
        let mut downloads = Downloads::new(job);
        let outdated = downloads.outdated();
        let hosts = tokio::select! {
            hosts = prepare(job, &mut logins, &outdated) => hosts?,
            () = signals.next() => return Err(interrupted()),
        };
        downloads.forget(&outdated);
        check_outputs(job, &mut logins[0]).await?;
        let first = &logins[0].sender;
        first.send(Message::Lead { arguments: job.arguments.clone(), taken: job::existing_runs() });
        first.send(Message::ToLeader(Box::new(Message::Hosts {
            hosts,
            environment: job.environment_digest(),
        })));
        relay::run(&mut logins, downloads, &mut signals).await
    };
    let result = result.await;
    tokio::select! {
        _ = join_all(logins.into_iter().map(Login::close)) => {}
        () = signals.next() => {}
    }
    result
}

/// Rejects an output directory whose runs the first host does not have, since it could neither resume nor reuse them.
async fn check_outputs(job: &Job, first: &mut Login) -> Outcome<()> {
    let (name, (_, is_copy)) = (&job.hosts[0].name, job.directory_on(&job.hosts[0]));
    for output in job.outputs.iter().filter(|output| output.is_dir()) {
        let on_host = if is_copy { files::relative(&job.directory, output) } else { output.clone() };
        let plans = Vec::from_iter(
            selection::contents(&on_host).map(|file| file.path).filter(|path| path.ends_with(PLAN_FILE)),
        );
        if !plans.is_empty() && !matches!(first.ask(Message::Find(plans)).await?, Message::Found(true)) {
            return Err(Failure::usage(format!("{} holds results that are not on {name}", output.display()))
                .with_hint(format!("choose another directory, omit `--hosts`, or use the first host that made them; a run that you \
                     have moved may be in {REMOVED} there")));
        }
    }
    Ok(())
}

/// A host that has the code, and answers probes.
struct Listening {
    info: HostInfo,
    port: u16,
    /// The addresses at which the others may reach it, in order of preference.
    candidates: Vec<String>,
    copied: usize,
}

async fn prepare(job: &Job, logins: &mut [Login], outdated: &[PathBuf]) -> Outcome<Vec<Host>> {
    let authority = RunAuthority::new("probe").or_exit(Exit::System)?;
    let setups = (0..).zip(&job.hosts).zip(logins.iter_mut()).map(async |((index, host), login)| {
        let identity = authority.issue(Role::Server(ServerId(index))).or_exit(Exit::System)?;
        set_up(job, host, login, identity.to_pem(), outdated).await
    });
    let listening = try_join_all(setups).await?;
    let probes = logins.iter_mut().enumerate().map(|(index, login)| probe(login, index, &listening));
    let reached = try_join_all(probes).await?;
    try_join_all(logins.iter_mut().map(|login| login.ask(Message::Prepare { program: job.program.clone() })))
        .await?;
    let describe = |(index, listening): (usize, Listening)| {
        let (HostSpec { name, slots, .. }, address) =
            (job.hosts[index].clone(), choose_address(job, index, &listening, &reached));
        if !job.is_quiet {
            remark(&format!(
                "{name} ({}): {}, {} copied to {}",
                address.as_deref().unwrap_or("not reachable over UDP"),
                pluralize(slots, "slot"),
                pluralize(listening.copied as u64, "file"),
                listening.info.directory.display()
            ));
        }
        Host { name, slots, address, info: listening.info }
    };
    Ok(listening.into_iter().enumerate().map(describe).collect())
}

async fn set_up(
    job: &Job,
    host: &HostSpec,
    login: &mut Login,
    identity: &str,
    outdated: &[PathBuf],
) -> Outcome<Listening> {
    let (directory, is_copy) = job.directory_on(host);
    let mut environment = job.environment.clone();
    // The leader prints the warnings. This is not in the job's digest, because it cannot change a result.
    if let Some(names) = std::env::var_os(IGNORE_VARIABLE) {
        environment.entry(IGNORE_VARIABLE.into()).or_insert(names);
    }
    let Message::Entered(info) = login.ask(Message::Enter { directory, is_copy, environment }).await? else {
        return Err(login.unexpected());
    };
    let copied = if is_copy { upload(job, login, outdated).await? } else { 0 };
    let Message::Listening { port } = login.ask(Message::Listen { identity: identity.to_owned() }).await?
    else {
        return Err(login.unexpected());
    };
    let candidates = match &host.address {
        Some(address) => vec![address.clone()],
        None if job.hosts.len() == 1 => vec!["127.0.0.1".to_owned()],
        // A floating IP address is on none of the host's interfaces.
        None => {
            let configured =
                login::configured_hostname(host).await.filter(|name| !info.addresses.contains(name));
            info.addresses.iter().cloned().chain(configured).collect()
        }
    };
    Ok(Listening { info: *info, port, candidates, copied })
}

/// Copies the files that differ, and returns their number.
async fn upload(job: &Job, login: &mut Login, outdated: &[PathBuf]) -> Outcome<usize> {
    set_aside(login, outdated.to_vec());
    let Message::Wanted { paths, others } =
        login.ask(Message::Sources(job.files.values().cloned().zip(job.digests.clone()).collect())).await?
    else {
        return Err(login.unexpected());
    };
    if !paths.iter().all(|path| job.files.contains_key(path)) {
        return Err(login.unexpected());
    }
    let others = Vec::from_iter(others.into_iter().filter(|file| !file.is_here()).map(|file| file.path));
    set_aside(login, others.iter().filter(|path| path.is_file()).cloned().collect());
    login.sender.send(Message::Remove(others));
    files::send(&paths, &login.sender).await?;
    Ok(paths.len())
}

fn set_aside(login: &Login, paths: Vec<PathBuf>) {
    for path in paths.iter().filter(|path| path.exists()) {
        remark_once(&format!(
            "note: {} has changed here but is not copied, so the hosts' version is moved to {REMOVED}",
            path.display()
        ));
    }
    login.sender.send(Message::SetAside(paths));
}

/// The addresses of each other host that this one reaches.
async fn probe(login: &mut Login, own: usize, hosts: &[Listening]) -> Outcome<Vec<Vec<String>>> {
    let with_ports =
        |host: &Listening| Vec::from_iter(host.candidates.iter().map(|name| host_and_port(name, host.port)));
    let mut candidates = Vec::from_iter(hosts.iter().map(with_ports));
    candidates[own].clear();
    match login.ask(Message::Probe(candidates)).await? {
        Message::Reached(reached) if reached.len() == hosts.len() => Ok(reached),
        _ => Err(login.unexpected()),
    }
}

/// The first candidate that all other hosts have reached.
fn choose_address(
    job: &Job,
    index: usize,
    host: &Listening,
    reached: &[Vec<Vec<String>>],
) -> Result<String, String> {
    let failing = |candidate: &String| {
        let address = host_and_port(candidate, host.port);
        let others =
            (0..reached.len()).filter(|&from| from != index && !reached[from][index].contains(&address));
        Vec::from_iter(others.map(|from| job.hosts[from].name.as_str()))
    };
    let name = &job.hosts[index].name;
    match host
        .candidates
        .iter()
        .map(|candidate| (candidate, failing(candidate)))
        .min_by_key(|(_, from)| from.len())
    {
        Some((address, from)) if from.is_empty() => Ok(address.clone()),
        Some((_, from)) => Err(format!(
            "{} cannot reach {name} on UDP port {} (tried {})",
            from.join(" and "),
            host.port,
            host.candidates.join(", ")
        )),
        None => Err(format!("{name} has no network address")),
    }
}
