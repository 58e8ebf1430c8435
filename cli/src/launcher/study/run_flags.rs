//! Decides which run `windlass serve` means, and combines its flags with those that the study has saved.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use windlass_common::exit::Exit;
use windlass_common::wire::{Presence, SiteActivity};
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_ps::aggregator::rule::RuleSource;
use windlass_runs::run_dir::{self, INITIAL_FILE};
use windlass_study::{DEFAULT_RUN, ROSTER_FILE, Roster, StudyDirectory, run_directory};

use super::failure;
use crate::args::{self, Command, Given, SERVE_FIXED, ServeFlags, is_listed};

/// The flags of a run. It is written last when the run is created. A combiner has one for all runs.
const FLAGS_FILE: &str = "serve.json";
/// The flags whose files are read at every start, possibly from another working directory.
const PATH_FLAGS: [&str; 2] = ["upstream", "web-cert"];
/// The flags that apply to one start of the server, and are not saved.
const UNSAVED: &str = "dashboard keep-serving run unset";
/// The flags of the server itself, whose latest values apply to every run.
const OF_SERVER: &str = "address listen web-cert certificate-lifetime";

/// A run of a study with all of its flags.
pub(crate) struct RunFlags {
    pub(crate) name: String,
    pub(crate) directory: PathBuf,
    pub(crate) flags: ServeFlags,
    pub(crate) given: Given,
    /// The custom rule on this command line. Saved flags never name code to run.
    pub(super) rule: Option<RuleSource>,
    pub(crate) is_resumed: bool,
    /// For a new run, the directory of the run that it takes its flags from.
    pub(super) first_run: Option<PathBuf>,
    pub(super) roster: Roster,
}

impl RunFlags {
    /// Resolves the command line. This writes nothing.
    pub(crate) fn resolve(typed: ServeFlags, given: Given) -> Outcome<Self> {
        let study = typed.study.clone();
        let rule = typed.source.training.federated.aggregate.custom.clone();
        let roster = match StudyDirectory::open(&study) {
            Ok(directory) if study.join(ROSTER_FILE).exists() => directory.roster().map_err(failure)?,
            _ => Roster::default(),
        };
        let saved = |run: &str| load(&run_directory(&study, run));
        let is_combiner = saved(DEFAULT_RUN)?.is_some_and(|saved| saved.has("upstream"));
        let (current, first) =
            (roster.current_run(), roster.runs().first().map_or(DEFAULT_RUN, String::as_str));
        let name = if is_combiner { DEFAULT_RUN } else { typed.run.as_deref().unwrap_or(current) }.to_owned();
        let (own, directory) = (saved(&name)?, run_directory(&study, &name));
        let is_resumed = own.is_some();
        let kept = match own {
            Some(own) => Some(check_unchanged(own, &typed, &given)?),
            None => {
                check_unused(&name, &roster)?;
                saved(first)?.map(|saved| inherit(&saved, (first, &roster), &typed, &given)).transpose()?
            }
        };
        let first_run = (!is_resumed && kept.is_some()).then(|| run_directory(&study, first));
        let (flags, given) = match kept {
            None if given.has("unset") => return Err(Failure::usage("`--unset` requires an earlier run")),
            None => (typed, given),
            Some(kept) => {
                let latest = saved(current)?.or(saved(&name)?).or(saved(first)?).unwrap_or_default();
                combine(&typed, &given, &kept, &latest)?
            }
        };
        Ok(Self { name, directory, flags, given, rule, is_resumed, first_run, roster })
    }

    /// Saves the flags for the next start.
    pub(crate) fn save(&self) -> Outcome<()> {
        let mut given = self.given.filter(|flag| !is_listed(flag, UNSAVED));
        for flag in PATH_FLAGS {
            if let Some(path) = given.value(flag).and_then(|path| std::path::absolute(path).ok()) {
                given.set(flag, path.display());
            }
        }
        let text = serde_json::to_string_pretty(&given).expect("flags are strings");
        run_dir::write_whole(&self.directory, FLAGS_FILE, &text)
    }
}

fn load(run: &Path) -> Outcome<Option<Given>> {
    let file = run.join(FLAGS_FILE);
    if !file.exists() {
        return Ok(None);
    }
    let unreadable = || format!("could not read {}", file.display());
    let text = std::fs::read_to_string(&file).or_fail(Exit::Input, unreadable())?;
    serde_json::from_str(&text).or_fail(Exit::Input, unreadable())
}

/// Returns the flags of an existing run, unless the command line changes what it trains.
fn check_unchanged(saved: Given, typed: &ServeFlags, given: &Given) -> Outcome<Given> {
    let is_changed = |flag: &&str| match *flag {
        "upstream" => !saved.has(flag),
        "aggregate" if rule_name(&saved).is_some() => rule_name(given) != rule_name(&saved),
        _ => is_listed(flag, SERVE_FIXED) && given.values(flag) != saved.values(flag),
    };
    let unset = typed.unset.iter().map(String::as_str).find(|flag| saved.has(flag) && !given.has(flag));
    match given.flags().find(is_changed).or(unset) {
        Some(flag) => Err(Failure::usage(format!(
            "cannot resume the study: `--{flag}` differs from what it started with"
        ))
        .with_hint("omit the flag, or start another run with `--run` and a new name")),
        None => Ok(saved),
    }
}

fn rule_name(flags: &Given) -> Option<String> {
    Some(flags.value("aggregate")?.parse::<RuleSource>().ok()?.name())
}

/// The sites keep their files of a run under its name, possibly on a file system that ignores case.
fn check_unused(name: &str, roster: &Roster) -> Outcome<()> {
    match roster.runs().iter().find(|earlier| earlier.to_lowercase() == name.to_lowercase()) {
        Some(earlier) => Err(Failure::usage(format!("the study has already had a run named {earlier}"))
            .with_hint("pass a new name to `--run`, because the sites still have their files of that run")),
        None => Ok(()),
    }
}

/// The flags that a new run takes from the study's first run.
fn inherit(
    saved: &Given,
    (first, roster): (&str, &Roster),
    typed: &ServeFlags,
    given: &Given,
) -> Outcome<Given> {
    if given.has("upstream") {
        return Err(Failure::usage("`--run` cannot be used with `--upstream`"));
    }
    let saved = saved.filter(|flag| !is_listed(flag, OF_SERVER));
    if let Some(flag) = typed.unset.iter().find(|flag| !saved.has(flag)) {
        return Err(Failure::usage(format!("cannot unset `{flag}`"))
            .with_hint(format!("the run {first} has {}", Vec::from_iter(saved.flags()).join(", "))));
    }
    let is_replaced = |flag: &str| given.has(flag) || (flag == "init-from" && given.has("model"));
    let mut kept = saved.filter(|flag| !is_replaced(flag) && !typed.unset.iter().any(|unset| unset == flag));
    if let Some(rule) = rule_name(&kept) {
        return Err(Failure::usage(format!(
            "the run {first} aggregates with {rule}, but a new run inherits no code"
        ))
        .with_hint(format!("pass `--aggregate {rule}` or `--unset aggregate`")));
    }
    if kept.has("init-from") {
        // The original file may have changed since.
        kept.set("init-from", run_directory(&typed.study, first).join(INITIAL_FILE).display());
    }
    if kept.has("dp-clip") || given.has("dp-clip") {
        update_sites(&mut kept, roster);
    }
    let arguments = Vec::from_iter(kept.arguments()).join(" ");
    if !arguments.is_empty() {
        remark(&format!("flags from the run {first}, which `--unset` can remove: {arguments}"));
    }
    Ok(kept)
}

/// A private run divides its sums by `--sites`, so an inherited number must follow the study's members.
fn update_sites(inherited: &mut Given, roster: &Roster) {
    let Some(before) = inherited.value("sites").and_then(|sites| sites.parse::<usize>().ok()) else { return };
    let mut sites = roster.sites(|_| SiteActivity::default());
    sites.retain(|site| site.trains());
    let enrolled = sites.iter().filter(|site| site.presence != Presence::Invited).count();
    let now = before.clamp(enrolled, sites.len());
    if enrolled > 0 && now != before {
        remark(&format!(
            "note: the study's members have changed, so this run uses `--sites {now}` instead of {before}"
        ));
        inherited.set("sites", now);
    }
}

/// Parses the typed flags together with those that the run and the server have kept.
fn combine(
    typed: &ServeFlags,
    given: &Given,
    of_run: &Given,
    of_server: &Given,
) -> Outcome<(ServeFlags, Given)> {
    let of_run = of_run.filter(|flag| !given.has(flag) && !is_listed(flag, OF_SERVER));
    let of_server = of_server.filter(|flag| !given.has(flag) && is_listed(flag, OF_SERVER));
    let flags = [&of_run, &of_server, given].into_iter().flat_map(Given::arguments).map(|word| {
        let switch = word
            .strip_suffix("=true")
            .filter(|flag| is_listed(flag, "--dashboard --keep-serving --all-runs --secure-aggregation"));
        OsString::from(switch.unwrap_or(&word))
    });
    let words = ["windlass".into(), "serve".into(), typed.study.clone().into()].into_iter().chain(flags);
    match args::parse(words.chain(["--".into()]).chain(typed.source.training.command.iter().cloned())) {
        Ok((Command::Serve(flags), given)) => Ok((*flags, given)),
        Ok(_) => unreachable!("the subcommand is `serve`"),
        Err(error) => {
            let text = error.to_string();
            let problem = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
            Err(Failure::new(Exit::Input, format!("the flags in {FLAGS_FILE} cannot be used: {problem}")))
        }
    }
}
