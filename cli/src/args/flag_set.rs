//! Holds some of the training flags with their parsed values, so that a comparison can combine them for each row.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use clap::{Arg, ArgAction, Args, FromArgMatches, ValueEnum};

use super::given::Given;
use super::training::TrainingFlags;
use super::values;

/// The definitions of the training flags.
static PARSER: LazyLock<clap::Command> = LazyLock::new(|| {
    let mut parser = TrainingFlags::augment_args(clap::Command::new("windlass").no_binary_name(true));
    parser.build();
    parser
});

/// Declares [`Flag`], with the field of [`TrainingFlags`] that each variant stands for.
macro_rules! flags {
    ($($group:ident { $($variant:ident: $($field:ident).+),* })*) => {
        /// A flag that goes into a plan, or says where a run starts. Its name is that of the variant, in kebab case.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
        pub(crate) enum Flag {
            Plan, Name, RunDir, InitFrom, WorkerProgram, CheckpointEvery, Keep, Log, ServerLr,
            $($($variant,)*)*
        }

        impl Flag {
            fn copy(self, from: &FlagSet, to: &mut FlagSet) {
                match self {
                    Self::Plan | Self::Name | Self::RunDir | Self::InitFrom | Self::WorkerProgram | Self::CheckpointEvery
                    | Self::Keep | Self::Log => {}
                    Self::ServerLr => to.server_lr = from.server_lr,
                    $($(Self::$variant => to.values.$group.$($field).+.clone_from(&from.values.$group.$($field).+),)*)*
                }
            }
        }
    };
}

flags! {
    data {
        Model: model, Data: path, TestData: test_data, LabelColumn: label_column, Task: task, DropColumn: drop_column,
        Categorical: categorical, HashBits: hash_bits, Categories: categories, Scale: scale, Missing: missing,
        Decimal: decimal, Classes: classes, Validation: validation
    }
    ratings { UserColumn: user_column, ItemColumn: item_column, RatingColumn: rating_column, RowPenalty: row_penalty }
    mode {
        Mode: name, Staleness: staleness, Backup: backup, Buffer: buffer, StalenessScaling: staleness_scaling,
        Compensate: compensate, InFlight: in_flight, SyncEvery: sync_every, Balance: balance
    }
    cluster {
        Workers: workers, NprocPerWorker: processes.nproc_per_worker, Servers: servers, ShardsPerServer: shards_per_server,
        Replicas: replicas, NoSharedMemory: no_shared_memory, ComputeThreads: compute_threads, Membership: membership,
        WorkersMax: workers_max, JoinTimeout: join_timeout, RejoinTimeout: rejoin_timeout, Lease: lease,
        StallTimeout: stall_timeout
    }
    optimization {
        Epochs: epochs, BatchSize: batch_size, Lr: lr, Optimizer: optimizer, WeightDecay: weight_decay, Schedule: schedule,
        Warmup: warmup, Seed: seed, EvaluateEvery: evaluate_every, Metric: metric
    }
    compression { PushCodec: push_codec, PullCodec: pull_codec, NoOverlap: no_overlap, Overlap: overlap }
    federated {
        Clients: clients, Partition: partition, ClientHoldout: client_holdout, FeatureNoise: feature_noise, Rounds: rounds,
        Fraction: fraction, Cohort: cohort, Ask: ask, Quorum: quorum, RoundDeadline: round_deadline, Sampler: sampler,
        ClientWeighting: client_weighting, Aggregate: aggregate, WeightMax: weight_max, Hosting: hosting,
        LocalEpochs: local_epochs, LocalSteps: local_steps, LocalLr: local_lr, LocalLrDecay: local_lr_decay,
        LocalMomentum: local_momentum, LocalWeightDecay: local_weight_decay, ClipNorm: clip_norm, Proximal: proximal,
        Stragglers: stragglers, StragglerWork: straggler_work
    }
    privacy { DpClip: dp_clip, DpEpsilon: dp_epsilon, DpNoise: dp_noise, DpDelta: dp_delta }
    emulation {
        Simulate: simulate, StepTime: step_time, SlowWorkers: slow_workers, SlowFactor: slow_factor, SlowPattern: slow_pattern,
        ClientDropout: client_dropout, LinkRate: link_rate, ServerLinkRate: server_link_rate, LinkLatency: link_latency
    }
    custom { Variable: variables, Examples: examples }
}

impl Flag {
    /// The training flag with this name, which may have its dashes.
    pub(super) fn named(text: &str) -> Result<Self, String> {
        let name = text.trim_start_matches("--");
        let flag = Self::from_str(name, false).ok().filter(Self::is_of_row);
        flag.ok_or_else(|| format!("`--{name}` is not a training flag; hint: see `windlass compare --help`"))
    }

    /// Whether a comparison can set it for one row.
    fn is_of_row(&self) -> bool {
        *self == Self::ServerLr || self.definition().is_some()
    }

    fn definition(self) -> Option<&'static Arg> {
        let name = self.to_string();
        PARSER.get_arguments().find(|flag| flag.get_long() == Some(&name))
    }
}

impl fmt::Display for Flag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no flag is skipped").get_name())
    }
}

/// The flags that are set. All others have their defaults.
#[derive(Clone, Debug)]
pub(crate) struct FlagSet {
    pub(crate) values: TrainingFlags,
    pub(crate) server_lr: Option<f64>,
    /// Each flag that is set, with its values as they were or would be typed.
    texts: BTreeMap<Flag, Vec<String>>,
}

impl Default for FlagSet {
    fn default() -> Self {
        static DEFAULTS: LazyLock<TrainingFlags> =
            LazyLock::new(|| parse(None).expect("no flag is required"));
        Self { values: DEFAULTS.clone(), server_lr: None, texts: BTreeMap::new() }
    }
}

impl FlagSet {
    /// The flags that were typed on a command line with these values.
    pub(crate) fn typed(values: &TrainingFlags, server_lr: Option<f64>, given: &Given) -> Self {
        let typed = Flag::value_variants().iter().filter(|flag| flag.is_of_row() && given.has(flag));
        let texts = typed.map(|&flag| (flag, given.values(flag).to_vec())).collect();
        Self { values: values.clone(), server_lr, texts }
    }

    /// Parses the value of one flag. That of a switch is `true` or `false`.
    pub(super) fn parse(flag: Flag, text: &str) -> Result<Self, String> {
        let set = Self { texts: [(flag, vec![text.to_owned()])].into(), ..Self::default() };
        let word = match (flag.definition().map(Arg::get_action), text) {
            (None, _) => return Ok(Self { server_lr: Some(values::positive_lr(text)?), ..set }),
            (Some(ArgAction::SetTrue), "false") => None,
            (Some(ArgAction::SetTrue), "true") => Some(format!("--{flag}")),
            _ => Some(format!("--{flag}={text}")),
        };
        Ok(Self { values: parse(word)?, ..set })
    }

    pub(crate) fn has(&self, flag: Flag) -> bool {
        self.texts.contains_key(&flag)
    }

    pub(crate) fn text(&self, flag: Flag) -> Option<&str> {
        self.texts.get(&flag)?.first().map(String::as_str)
    }

    pub(crate) fn flags(&self) -> impl Iterator<Item = Flag> {
        self.texts.keys().copied()
    }

    /// Sets a flag to a value, which `assign` puts into the flag's field.
    pub(crate) fn set<T: ToString>(
        &mut self,
        flag: Flag,
        value: T,
        assign: impl FnOnce(&mut TrainingFlags, T),
    ) {
        self.texts.insert(flag, vec![value.to_string()]);
        assign(&mut self.values, value);
    }

    /// Sets each flag of `other` for which `takes` is true.
    pub(crate) fn extend(&mut self, other: &Self, takes: impl Fn(Flag) -> bool) {
        for (&flag, texts) in other.texts.iter().filter(|(flag, _)| takes(**flag)) {
            flag.copy(other, self);
            self.texts.insert(flag, texts.clone());
        }
    }

    /// A copy with only the flags for which `keep` is true.
    pub(crate) fn filter(&self, keep: impl Fn(Flag) -> bool) -> Self {
        let mut kept = Self::default();
        kept.extend(self, keep);
        kept
    }

    /// The flags as if they had been typed for one run.
    pub(crate) fn given(&self) -> Given {
        self.texts.iter().map(|(flag, texts)| (flag.to_string(), texts.clone())).collect()
    }

    /// Two flags that exclude each other, if both are set.
    pub(crate) fn conflict(&self) -> Option<(Flag, Flag)> {
        let flags = || self.flags().filter(|&flag| self.text(flag) != Some("false"));
        flags().find_map(|flag| {
            let excluded = PARSER.get_arg_conflicts_with(flag.definition()?);
            let mut excluded = excluded.into_iter().filter_map(|other| Flag::named(other.get_long()?).ok());
            Some((flag, excluded.find(|&other| flags().any(|own| own == other))?))
        })
    }
}

fn parse(word: Option<String>) -> Result<TrainingFlags, String> {
    let matches = PARSER.clone().try_get_matches_from(word);
    matches.and_then(|matches| TrainingFlags::from_arg_matches(&matches)).map_err(|error| {
        // The rest of clap's message is the usage of a command that the user has not typed.
        let text = error.render().to_string();
        let problem = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
        Vec::from_iter(problem.split_whitespace()).join(" ")
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_training_flag_has_a_variant_of_its_name() {
        let defined = PARSER.get_arguments().filter_map(Arg::get_long).filter(|&name| name != "help");
        let defined = BTreeSet::from_iter(defined.chain(["server-lr"]).map(str::to_owned));
        let of_rows = Flag::value_variants().iter().filter(|flag| !(Flag::Plan..=Flag::Log).contains(flag));
        assert_eq!(defined, of_rows.map(ToString::to_string).collect());
    }

    #[test]
    fn flags_from_different_places_can_conflict() {
        let mut flags = FlagSet::parse(Flag::Cohort, "3").unwrap();
        assert_eq!(flags.conflict(), None);
        flags.extend(&FlagSet::parse(Flag::Fraction, "0.5").unwrap(), |_| true);
        assert_eq!(flags.conflict(), Some((Flag::Fraction, Flag::Cohort)));
        assert_eq!(flags.filter(|flag| flag == Flag::Fraction).values.federated.cohort, None);
    }
}
