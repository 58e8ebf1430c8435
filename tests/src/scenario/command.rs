//! Parses a scenario command, which consists of a name, positional words and settings such as `step=3`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::str::FromStr;

use windlass_common::ids::{ClientId, Sequence, Step, WorkerId};
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{
    ClientWeighting, Fedavg, Hosting, Mode, Sampler, StaleGradientPolicy, StalenessScaling, Study,
};
use windlass_common::wire::{ClientTask, Presence, ResumePoint, Site, SiteCounts, SiteKind};

use crate::cluster::local_work;

/// One parsed line of a scenario file.
#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: String,
    /// The positional words after the command name.
    pub(super) words: Vec<String>,
    /// The line's `key=value` pairs.
    settings: BTreeMap<String, String>,
    /// The keys that have been read, so that unknown settings can be reported.
    used_keys: RefCell<Vec<String>>,
}

impl Command {
    pub(super) fn parse(line: &str) -> Result<Self, String> {
        let mut parts = line.split_whitespace();
        let name = parts.next().ok_or("the line is empty")?.to_owned();
        let (mut words, mut settings) = (Vec::new(), BTreeMap::new());
        for part in parts {
            match part.split_once('=') {
                Some((key, value)) => {
                    if settings.insert(key.to_owned(), value.to_owned()).is_some() {
                        return Err(format!("{key} is given twice"));
                    }
                }
                None => words.push(part.to_owned()),
            }
        }
        Ok(Self { name, words, settings, used_keys: RefCell::default() })
    }

    /// Parses the setting `key` if it is present, and marks it as used.
    pub(super) fn get<T: FromStr>(&self, key: &str) -> Result<Option<T>, String> {
        self.used_keys.borrow_mut().push(key.to_owned());
        let Some(text) = self.settings.get(key) else { return Ok(None) };
        text.parse().map(Some).map_err(|_| format!("{key} is {text:?}, which it cannot be"))
    }

    pub(super) fn get_or<T: FromStr>(&self, key: &str, default: T) -> Result<T, String> {
        Ok(self.get(key)?.unwrap_or(default))
    }

    pub(super) fn require<T: FromStr>(&self, key: &str) -> Result<T, String> {
        self.get(key)?.ok_or_else(|| format!("{key} is missing"))
    }

    pub(super) fn has_word(&self, word: &str) -> bool {
        self.words.iter().any(|w| w == word)
    }

    /// Returns the workers named in the positional words, or an error if there are none.
    pub(super) fn workers(&self) -> Result<Vec<WorkerId>, String> {
        let named: Vec<WorkerId> = self.words.iter().filter_map(|word| parse_worker(word).ok()).collect();
        if named.is_empty() { Err("it takes a worker, such as w0".into()) } else { Ok(named) }
    }

    pub(super) fn worker(&self) -> Result<WorkerId, String> {
        Ok(self.workers()?[0])
    }

    /// Parses the `next` setting. For example, `next=3/4` means push 3 for step 4.
    pub(super) fn resume_point(&self) -> Result<ResumePoint, String> {
        let text: String = self.require("next")?;
        let error = || format!("next is {text:?}; write it as 3/4, push 3 for step 4");
        let (sequence, step) = text.split_once('/').ok_or_else(error)?;
        let number = |text: &str| text.parse().map_err(|_| error());
        Ok(ResumePoint { sequence: Sequence(number(sequence)?), step: Step(number(step)?) })
    }

    pub(super) fn mode(&self) -> Result<Mode, String> {
        let scaling = self.get_or("scaling", StalenessScaling::None)?;
        match self.require::<String>("mode")?.as_str() {
            "sync" => Ok(Mode::Sync { backup: self.get_or("backup", 0)? }),
            "async" => {
                let (compensation, in_flight) = (self.get("compensate")?, self.get_or("in-flight", 1)?);
                Ok(Mode::Async { scaling, compensation, in_flight })
            }
            "ssp" => {
                let (staleness, compensation) = (self.get("staleness")?, self.get("compensate")?);
                Ok(Mode::Ssp { staleness, scaling, compensation, in_flight: self.get_or("in-flight", 1)? })
            }
            "softsync" => Ok(Mode::Softsync {
                buffer: self.require("buffer")?,
                scaling,
                stale: self.one_of(
                    "stale",
                    &[("kept", StaleGradientPolicy::Kept), ("late", StaleGradientPolicy::Late)],
                )?,
            }),
            "fedbuff" => {
                Ok(Mode::Fedbuff { buffer: self.require("buffer")?, scaling, local: local_work(0.1) })
            }
            "fedasync" => Ok(Mode::Fedasync { scaling, local: local_work(0.1) }),
            "fedavg" => self.fedavg().map(Mode::Fedavg),
            other => Err(format!(
                "mode is {other:?}; it is sync, async, ssp, softsync, fedavg, fedbuff or fedasync"
            )),
        }
    }

    fn fedavg(&self) -> Result<Fedavg, String> {
        let cohort = self.require("cohort")?;
        Ok(Fedavg {
            rounds: self.get_or("rounds", 100)?,
            cohort,
            asked: self.get_or("asked", cohort)?,
            quorum: self.get_or("quorum", cohort)?,
            deadline_ms: self.get("deadline_ms")?,
            sampler: Sampler::RoundRobin,
            weights: self.one_of(
                "weights",
                &[("examples", ClientWeighting::Examples), ("uniform", ClientWeighting::Uniform)],
            )?,
            hosting: self.one_of("hosting", &[("fixed", Hosting::Fixed), ("balanced", Hosting::Balanced)])?,
            local: local_work(0.1),
        })
    }

    /// Parses a setting that must be one of `words`. The first is the default.
    fn one_of<T: Copy>(&self, key: &str, words: &[(&str, T)]) -> Result<T, String> {
        let Some(text) = self.get::<String>(key)? else { return Ok(words[0].1) };
        let found = words.iter().find(|(word, _)| *word == text);
        found.map(|(_, value)| *value).ok_or_else(|| format!("{key} is {text:?}, which it cannot be"))
    }

    /// Parses the study settings if the command contains the word `study` or `combiner`.
    pub(super) fn study(&self) -> Result<Option<Study>, String> {
        let is_combiner = self.has_word("combiner");
        if !is_combiner && !self.has_word("study") {
            return Ok(None);
        }
        let (quorum, steps) = (self.get("study_quorum")?, self.get("steps")?);
        Ok(Some(Study { quorum, steps, target: self.get("accuracy")?, is_combiner, ..Study::default() }))
    }

    pub(super) fn optimizer(&self) -> Result<Optimizer, String> {
        self.get_or("optimizer", Optimizer::default())
    }

    /// Returns an error if the line has a setting that the command never read.
    pub(super) fn check_all_used(&self) -> Result<(), String> {
        let used = self.used_keys.borrow();
        match self.settings.keys().find(|key| !used.contains(key)) {
            Some(key) => Err(format!("{} knows no {key}", self.name)),
            None => Ok(()),
        }
    }
}

/// Parses a worker name, such as `w3` for worker 3.
pub(super) fn parse_worker(word: &str) -> Result<WorkerId, String> {
    let number = word.strip_prefix('w').and_then(|n| n.parse().ok());
    number.map(WorkerId).ok_or_else(|| format!("{word:?} is not a worker, such as w0"))
}

/// Parses a site and its optional status.
///
/// `w3` is a site that trains, `w3:validator` only validates, and `w3:revoked` has been revoked. `w3:invited`
/// has not enrolled, and `w3:training` has reported to the registry that it is training.
pub(super) fn parse_site(word: &str) -> Result<Site, String> {
    let (name, note) = word.split_once(':').unwrap_or((word, ""));
    let (kind, is_revoked) = match note {
        "" | "invited" | "training" => (SiteKind::Trainer, false),
        "validator" => (SiteKind::Validator, false),
        "revoked" => (SiteKind::Trainer, true),
        _ => return Err(format!("{word:?} is not a site, such as w0, w0:validator or w0:revoked")),
    };
    let presence = match note {
        "invited" => Presence::Invited,
        "training" => Presence::Training,
        _ => Presence::Enrolled,
    };
    Ok(Site {
        worker: parse_worker(name)?,
        name: name.into(),
        kind,
        is_revoked,
        presence,
        below: SiteCounts::default(),
    })
}

/// Parses a client task. `c3@w0` is client 3 trained by worker 0, and `w0` is short for `c0@w0`.
pub(super) fn parse_task(word: &str) -> Result<ClientTask, String> {
    let Some((client, trains)) = word.split_once('@') else {
        let worker = parse_worker(word)?;
        return Ok(ClientTask { client: ClientId(worker.0), worker });
    };
    let number = client.strip_prefix('c').and_then(|n| n.parse().ok());
    let client = number.map(ClientId).ok_or_else(|| format!("{word:?} is no client, such as c3@w0"))?;
    Ok(ClientTask { client, worker: parse_worker(trains)? })
}

/// Parses a comma-separated list of tasks, such as `w0,c3@w2`. The word `nobody` is the empty list.
pub(super) fn parse_tasks(list: &str) -> Result<Vec<ClientTask>, String> {
    if list == "nobody" { Ok(Vec::new()) } else { list.split(',').map(parse_task).collect() }
}

/// Parses a checkpoint cut. For example, `w0:3,w1:2` means push 3 of worker 0 and push 2 of worker 1.
pub(super) fn parse_cut(list: &str) -> Result<Vec<(WorkerId, Sequence)>, String> {
    let parse_entry = |text: &str| -> Result<(WorkerId, Sequence), String> {
        let error = || format!("{text:?} is not a worker and its push, such as w0:3");
        let (who, number) = text.split_once(':').ok_or_else(error)?;
        Ok((parse_worker(who)?, Sequence(number.parse().map_err(|_| error())?)))
    };
    list.split(',').filter(|text| !text.is_empty()).map(parse_entry).collect()
}
