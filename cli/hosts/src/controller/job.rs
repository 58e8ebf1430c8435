//! Works out what the hosts need for a command: its arguments, its variables and its files.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome, remark, shell};
use windlass_ps::aggregator::rule::RuleSource;
use windlass_runs::run_dir::{RUNS, RunLocation};
use xxhash_rust::xxh3::xxh3_64;

use super::inputs;
use super::install::Wheel;
use super::sources::Sources;
use crate::files::{children, relative};
use crate::hardware::hostname;
use crate::message::LOCALHOST;
use crate::{HostFlags, HostSpec};

/// Holds the name of the hosts' copies of the working directory. It outlives a change of this machine's name.
const NAME_FILE: &str = ".windlass/.name";
/// Every host probes every other.
const HOSTS_MAX: usize = 64;
/// The flags that name a directory of results.
const OUTPUTS: [&str; 3] = ["run-dir", "resume", "out"];

/// What becomes of a job when its command ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// It stops.
    Attached,
    /// It continues, and the same command attaches to it.
    Detached,
    /// The command is only there to stop a detached job.
    Stop,
}

/// A command for the hosts.
#[derive(Debug)]
pub struct Job {
    /// Names the job on its first host.
    pub(super) id: String,
    /// The build that every host must have.
    pub(super) version: &'static str,
    pub(super) mode: Mode,
    pub(super) hosts: Vec<HostSpec>,
    pub(super) wheels: Vec<Wheel>,
    pub(super) setup: Option<String>,
    pub(super) environment: BTreeMap<String, OsString>,
    /// The working directory on this machine.
    pub(super) directory: PathBuf,
    remote_directory: Option<PathBuf>,
    machine_name: String,
    /// The leader's arguments.
    pub(super) arguments: Vec<OsString>,
    /// The program that runs the script.
    pub(super) program: Option<OsString>,
    pub(super) sources: Sources,
    /// The directory of a new run. The first host cannot see that a run on this machine has it.
    pub(super) new_run: Option<RunLocation>,
    pub(super) outputs: Vec<PathBuf>,
    pub(super) is_quiet: bool,
}

impl Job {
    /// The job for this process's command line, which ends with `script`. `values` returns what a flag is set to
    /// anywhere on that line.
    ///
    /// # Errors
    /// If the hosts or the variables are invalid.
    pub fn new(
        flags: &HostFlags,
        version: &'static str,
        values: impl Fn(&str) -> Vec<String>,
        script: &[OsString],
    ) -> Outcome<Self> {
        let hosts = hosts(flags)?;
        let mut arguments = Vec::from_iter(std::env::args_os().skip(1));
        let (values, has) = (&values, |flag| !values(flag).is_empty());
        let mut default_data = None;
        let is_default = |flag| !has(flag) && !has("resume") && !has("plan");
        if is_default("workers") {
            let slots: u32 = hosts.iter().map(|host| host.slots).sum();
            arguments.splice(1..1, ["--workers".into(), slots.to_string().into()]);
        }
        if let Some(data) =
            std::env::var_os("WINDLASS_DATA").filter(|_| is_default("data") && script.is_empty())
        {
            default_data = data.to_str().map(str::to_owned);
            arguments.splice(1..1, ["--data".into(), data]);
        }
        let named_run =
            values("name").pop().filter(|_| !has("run-dir")).map(|name| Path::new(RUNS).join(name));
        let new_run =
            RunLocation::new(values("name").pop().as_deref(), values("run-dir").first().map(Path::new), "");
        let has_copies = flags.remote_dir.is_none() && hosts.iter().any(|host| host.name != LOCALHOST);
        let mut job = Self {
            id: String::new(),
            version,
            mode: match (flags.stop, flags.detach) {
                (true, _) => Mode::Stop,
                (false, true) => Mode::Detached,
                (false, false) => Mode::Attached,
            },
            hosts,
            wheels: flags.remote_wheel.iter().map(|file| Wheel::new(file)).collect::<Outcome<_>>()?,
            setup: flags.remote_setup.clone(),
            environment: flags.env.iter().map(|text| variable(text)).collect::<Outcome<_>>()?,
            directory: std::env::current_dir()
                .or_fail(Exit::System, "could not find the working directory")?,
            remote_directory: flags.remote_dir.clone(),
            machine_name: if has_copies { machine_name() } else { String::new() },
            arguments,
            program: None,
            sources: Sources::default(),
            new_run: (!has("resume")).then_some(new_run).transpose()?,
            outputs: OUTPUTS.into_iter().flat_map(values).map(PathBuf::from).chain(named_run).collect(),
            is_quiet: has("quiet"),
        };
        if has_copies {
            let rules = rule_files(&values("aggregate"))?;
            let has_code = !script.is_empty() || !rules.is_empty() || !values("worker-program").is_empty();
            let mut inputs = inputs::find(|flag| match &default_data {
                Some(data) if flag == "data" => vec![data.clone()],
                _ => values(flag),
            });
            inputs.extend(rules);
            let skipped = [&job.outputs[..], &flags.remote_wheel].concat();
            let code = has_code.then_some(script);
            job.sources = Sources::select(&job.directory, &inputs, &skipped, code, flags.copy_limit);
            job.relocate_arguments(&inputs);
        }
        job.program = job.arguments.get(job.arguments.len() - script.len()).cloned();
        job.id = job.identify(script);
        Ok(job)
    }

    /// A detached job is named after its command, and any other is unique.
    fn identify(&self, script: &[OsString]) -> String {
        let mut words = Vec::from_iter(std::env::args_os().skip(1));
        words.truncate(words.len() - script.len());
        words.retain(|word| word != "--detach" && word != "--stop");
        let unique = (self.mode == Mode::Attached).then(|| (std::process::id(), SystemTime::now()));
        let command = (words, script, &self.hosts[0].name, self.directory_on(&self.hosts[0]), unique);
        format!("{:016x}", xxh3_64(format!("{command:?}").as_bytes()))
    }

    /// The shell command that stops this job once it is detached.
    pub(super) fn stop_command(&self) -> String {
        let mut words = Vec::from_iter(std::env::args_os().skip(1).map(|word| shell::path(word.as_ref())));
        words.insert(1, "--stop".into());
        format!("cd {} && windlass {}", shell::path(&self.directory), words.join(" "))
    }

    /// The working directory on a host, and whether it is a copy. A copy repeats the whole path of the original, so that
    /// relative paths can leave it.
    pub(super) fn directory_on(&self, host: &HostSpec) -> (PathBuf, bool) {
        match &self.remote_directory {
            _ if host.name == LOCALHOST => (self.directory.clone(), false),
            Some(directory) => (directory.clone(), false),
            None => (Path::new(&self.machine_name).join(relative(Path::new("/"), &self.directory)), true),
        }
    }

    /// Tells the user what is happening, unless the command is quiet.
    pub(super) fn remark(&self, text: &str) {
        if !self.is_quiet {
            remark(text);
        }
    }

    pub(super) fn environment_digest(&self) -> String {
        format!("{:016x}", xxh3_64(format!("{:?}", (&self.setup, &self.environment)).as_bytes()))
    }

    /// Makes the absolute paths of copied files and of results relative.
    fn relocate_arguments(&mut self, inputs: &[PathBuf]) {
        for argument in &mut self.arguments {
            let Some(text) = argument.to_str() else { continue };
            let (flag, path) =
                text.split_at(text.find('=').filter(|_| text.starts_with("--")).map_or(0, |at| at + 1));
            let (path, moved) = (Path::new(path), relative(&self.directory, Path::new(path)));
            let is_copied =
                self.sources.files.keys().any(|file| file.starts_with(&moved)) && !moved.starts_with("..");
            if path.is_absolute()
                && (is_copied || inputs.iter().chain(&self.outputs).any(|known| known == path))
            {
                *argument = format!("{flag}{}", Path::new(".").join(moved).display()).into();
            }
        }
    }
}

/// The name that this machine had when it first copied the working directory.
fn machine_name() -> String {
    let (file, stored) = (Path::new(NAME_FILE), fs::read_to_string(NAME_FILE).unwrap_or_default());
    let stored = stored.trim();
    if !stored.is_empty() && !stored.contains('/') && !stored.starts_with('.') {
        return stored.to_owned();
    }
    // In a directory that is not writable, the current name has to do.
    let _ = fs::create_dir_all(file.with_file_name(""))
        .and_then(|()| fs::write(file.with_file_name(".gitignore"), "*\n"))
        .and_then(|()| fs::write(file, hostname()));
    hostname()
}

/// The run directories on this machine that a new run could be named like.
pub(super) fn existing_runs() -> Vec<PathBuf> {
    children(Path::new(RUNS)).filter(|path| path.to_str().is_some() && path.is_dir()).collect()
}

/// The files of the custom aggregation rules among these values of `--aggregate`.
fn rule_files(values: &[String]) -> Outcome<Vec<PathBuf>> {
    let rules = values.iter().filter_map(|text| text.parse().ok());
    let file = |rule: RuleSource| match rule.file.is_relative() {
        true => Ok(rule.file),
        false => Err(Failure::usage(format!("the rule {rule} cannot be copied to the hosts"))
            .with_hint("use a relative path")),
    };
    rules.map(file).collect()
}

fn hosts(flags: &HostFlags) -> Outcome<Vec<HostSpec>> {
    let mut hosts = flags.hosts.clone();
    if let Some(file) = &flags.hostfile {
        let text =
            fs::read_to_string(file).or_fail(Exit::Input, format!("could not read {}", file.display()))?;
        let lines = text
            .trim_start_matches('\u{feff}')
            .lines()
            .map(|line| line.split('#').next().unwrap_or_default());
        for (number, line) in (1..).zip(lines).filter(|(_, line)| !line.trim().is_empty()) {
            let invalid = |problem| Failure::usage(format!("line {number} of {}: {problem}", file.display()));
            hosts.push(HostSpec::of_line(line).map_err(invalid)?);
        }
    }
    if !(1..=HOSTS_MAX).contains(&hosts.len()) {
        return Err(Failure::usage(format!("expected 1 to {HOSTS_MAX} hosts, but found {}", hosts.len())));
    }
    match hosts
        .iter()
        .enumerate()
        .find(|(index, host)| hosts[..*index].iter().any(|other| other.name == host.name))
    {
        Some((_, HostSpec { name, .. })) => Err(Failure::usage(format!("{name} is listed twice"))
            .with_hint(format!("for two workers there, use {name}:2"))),
        None => Ok(hosts),
    }
}

fn variable(text: &str) -> Outcome<(String, OsString)> {
    let (name, value) = text
        .split_once('=')
        .map_or_else(|| (text, std::env::var_os(text)), |(name, value)| (name, Some(value.into())));
    match value {
        Some(value) if !name.is_empty() => Ok((name.to_owned(), value)),
        _ => Err(Failure::usage(format!("`--env {text}` names no variable that is set"))
            .with_hint("use `--env NAME=VALUE`")),
    }
}
