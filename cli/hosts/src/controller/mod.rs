//! Prepares the hosts from the user's machine, and has the first one run the command.

mod bootstrap;
mod download;
mod follow;
mod inputs;
mod install;
mod job;
mod login;
mod reachability;
mod sources;

use std::path::PathBuf;

use futures_util::future::try_join_all;
use windlass_common::exit::Exit;
use windlass_common::ids::ServerId;
use windlass_process::{Failure, OrExit, Outcome, ShutdownSignals, remark_once};
use windlass_report::format::pluralize;
use windlass_runs::run_dir::{PLAN_FILE, RunLocation};
use windlass_transport::{Role, RunAuthority};

use super::hardware::host_and_port;
use super::message::{FileEntry, Host, HostInfo, JobSpec, Message, REMOVED};
use super::{files, left_out, secrets, selection};
use crate::HostSpec;
use download::Downloads;
pub use job::Job;
use job::Mode;
use login::Login;
use sources::Digested;

/// Runs a job, and returns the exit code of its leader.
///
/// # Errors
/// If a host cannot be prepared or is lost, or the results cannot be saved.
pub async fn run(job: &Job) -> Outcome<u8> {
    let mut signals = ShutdownSignals::listen().or_exit(Exit::System)?;
    let mut downloads = Downloads::new(job);
    let mut logins = tokio::select! {
        logins = attach_or_start(job, &mut downloads) => logins?,
        () = signals.next() => return Err(Failure::interrupted()),
    };
    // The other logins stay open, because some systems end a user's processes with their session.
    follow::run(job, logins.remove(0), downloads, &mut signals).await
}

/// Returns the logins, of which the first is attached to the job.
async fn attach_or_start(job: &Job, downloads: &mut Downloads<'_>) -> Outcome<Vec<Login>> {
    let (first, mut logins) = (&job.hosts[0], Vec::new());
    if job.mode != Mode::Attached {
        logins.push(Login::open(job, first).await?);
        logins[0].enter(job, first).await?;
        if follow::attach(job, &mut logins[0], 0).await? {
            job.remark(&format!("attached to the job on {}, whose output so far follows", first.name));
            return Ok(logins);
        }
    }
    if job.mode == Mode::Stop {
        return Err(Failure::usage(format!("{} has no detached job of this command", first.name))
            .with_hint("add `--stop` to the command that started the job, in the same directory"));
    }
    job.new_run.iter().try_for_each(RunLocation::check_is_free)?;
    let sources = job.sources.check_and_digest(&download::all_downloads())?;
    logins.extend(try_join_all(job.hosts[logins.len()..].iter().map(|host| Login::open(job, host))).await?);
    let infos =
        try_join_all(job.hosts.iter().zip(&mut logins).map(|(host, login)| claim(job, host, login))).await?;
    job.sources.report_left_out(job.is_quiet);
    let outdated = downloads.outdated();
    let hosts = prepare(job, &mut logins, infos, (&sources, &outdated)).await?;
    downloads.forget(&outdated);
    check_outputs(job, &mut logins[0]).await?;
    start(job, hosts, &mut logins).await?;
    if job.mode == Mode::Detached {
        job.remark(&format!("note: the job continues if this command ends\nhint: {}", follow::DETACHED_HINT));
    }
    Ok(logins)
}

/// Has a host enter the working directory, unless copying to it would change the files of a detached job.
async fn claim(job: &Job, host: &HostSpec, login: &mut Login) -> Outcome<HostInfo> {
    let info = login.enter(job, host).await?;
    if !info.is_copy {
        return Ok(info);
    }
    let stop_command = (job.mode == Mode::Detached).then(|| job.stop_command());
    match login.ask(Message::Claim { job: job.id.clone(), stop_command }).await? {
        Message::Claimed(None) => Ok(info),
        Message::Claimed(Some(stop)) => Err(Failure::usage(format!(
            "a detached job on {} is using the files of this directory",
            host.name
        ))
        .with_hint(format!("wait for it, work in a copy of this directory, or stop it with: {stop}"))),
        _ => Err(login.unexpected()),
    }
}

/// Links the prepared hosts to the first one, which then starts the leader.
async fn start(job: &Job, hosts: Vec<Host>, logins: &mut [Login]) -> Outcome<()> {
    let (hub, (first, others)) = (hosts[0].clone(), logins.split_first_mut().expect("there is a host"));
    let address = hub.reachable_address()?;
    first.sender.send(Message::Lead(Box::new(JobSpec {
        id: job.id.clone(),
        is_detached: job.mode == Mode::Detached,
        has_script: job.program.is_some(),
        arguments: job.arguments.clone(),
        taken: job::existing_runs(),
        hosts,
        environment: job.environment_digest(),
    })));
    if !others.is_empty() {
        let Message::Listening { port } = first.reply().await? else { return Err(first.unexpected()) };
        let link = async |(host, login): (&HostSpec, &mut Login)| match login
            .ask(Message::Link { address: host_and_port(address, port) })
            .await?
        {
            Message::Found(true) => Ok(()),
            _ => Err(hub.unreachable(&format!("{} cannot reach {} on UDP port {port}", host.name, hub.name))),
        };
        try_join_all(job.hosts[1..].iter().zip(others).map(link)).await?;
    }
    match first.reply().await? {
        Message::Found(true) => Ok(()),
        _ => Err(first.unexpected()),
    }
}

/// Rejects an output directory whose runs the first host does not have, since it could neither resume nor reuse them.
async fn check_outputs(job: &Job, first: &mut Login) -> Outcome<()> {
    let (name, (_, is_copy)) = (&job.hosts[0].name, job.directory_on(&job.hosts[0]));
    for output in job.outputs.iter().filter(|output| output.is_dir()) {
        let on_host = if is_copy { files::relative(&job.directory, output) } else { output.clone() };
        let plans = Vec::from_iter(
            selection::contents(&on_host)
                .files
                .into_iter()
                .map(|file| file.path)
                .filter(|path| path.ends_with(PLAN_FILE)),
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

/// The files that the hosts need, and the earlier results that they must set aside.
type Changes<'a> = (&'a Digested, &'a [PathBuf]);

async fn prepare(
    job: &Job,
    logins: &mut [Login],
    infos: Vec<HostInfo>,
    changes: Changes<'_>,
) -> Outcome<Vec<Host>> {
    let authority = RunAuthority::new("hosts").or_exit(Exit::System)?;
    let setups = (0..).zip(&job.hosts).zip(logins.iter_mut().zip(infos)).map(
        async |((index, host), (login, info))| {
            let identity = authority.issue(Role::Server(ServerId(index))).or_exit(Exit::System)?;
            set_up(job, host, login, info, identity.to_pem(), changes).await
        },
    );
    let listening = try_join_all(setups).await?;
    let addresses = Vec::from_iter(
        listening
            .iter()
            .map(|host| Vec::from_iter(host.candidates.iter().map(|name| host_and_port(name, host.port)))),
    );
    let reached = reachability::find(&addresses, async |asked: Vec<_>| {
        try_join_all(logins.iter_mut().zip(asked).map(|(login, asked)| probe(login, asked))).await
    })
    .await?;
    try_join_all(logins.iter_mut().map(|login| login.ask(Message::Prepare { program: job.program.clone() })))
        .await?;
    let describe = |(index, listening): (usize, Listening)| {
        let (HostSpec { name, slots, .. }, address) =
            (job.hosts[index].clone(), choose_address(job, index, &listening, &reached));
        job.remark(&format!(
            "{name} ({}): {}, {} copied to {}",
            address.as_deref().unwrap_or("not reachable over UDP"),
            pluralize(slots, "slot"),
            pluralize(listening.copied as u64, "file"),
            listening.info.directory.display()
        ));
        Host { name, slots, address, info: listening.info }
    };
    Ok(listening.into_iter().enumerate().map(describe).collect())
}

async fn set_up(
    job: &Job,
    host: &HostSpec,
    login: &mut Login,
    info: HostInfo,
    identity: &str,
    changes: Changes<'_>,
) -> Outcome<Listening> {
    let copied = if info.is_copy { upload(job, login, changes).await? } else { 0 };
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
    Ok(Listening { info, port, candidates, copied })
}

/// Copies the files that differ, and returns their number.
async fn upload(job: &Job, login: &mut Login, (sources, outdated): Changes<'_>) -> Outcome<usize> {
    set_aside(login, outdated.to_vec());
    login.sender.send(Message::Keep(sources.written_by(&login.name)));
    let Message::Changed { paths, others } = login.ask(Message::Sources(sources.files.clone())).await? else {
        return Err(login.unexpected());
    };
    if !paths.iter().all(|path| job.sources.files.contains_key(path)) {
        return Err(login.unexpected());
    }
    let (exposed, others): (Vec<_>, Vec<_>) = others.into_iter().partition(is_exposed);
    let others = Vec::from_iter(others.into_iter().filter(|file| !file.is_here()).map(|file| file.path));
    set_aside(login, others.iter().filter(|path| path.is_file()).cloned().collect());
    login.sender.send(Message::Remove(exposed.into_iter().map(|file| file.path).chain(others).collect()));
    files::send(&paths, &login.sender).await?;
    Ok(paths.len())
}

/// Whether a host's copy from an earlier command is a key, or is readable there although it is owner-only here.
fn is_exposed(copy: &FileEntry) -> bool {
    let is_readable = secrets::is_owner_only(&copy.path) && !secrets::is_owner_only_mode(copy.mode);
    // Another version may be a result that exists nowhere else, so it is only set aside.
    secrets::is_key(&copy.path) || is_readable && copy.is_here()
}

fn set_aside(login: &Login, paths: Vec<PathBuf>) {
    let changed = left_out::names(paths.iter().map(PathBuf::as_path).filter(|path| path.exists()));
    if !changed.is_empty() {
        remark_once(&format!(
            "note: {changed} changed here but will not be copied, so the hosts' version is moved to {REMOVED}"
        ));
    }
    login.sender.send(Message::SetAside(paths));
}

/// Those of each host's addresses that this host reaches.
async fn probe(login: &mut Login, addresses: Vec<Vec<String>>) -> Outcome<Vec<Vec<String>>> {
    let hosts = addresses.len();
    match login.ask(Message::Probe(addresses)).await? {
        Message::Reached(reached) if reached.len() == hosts => Ok(reached),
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
