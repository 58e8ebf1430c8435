//! Defines a newtype for each id and counter, so that different kinds of number cannot be mixed up.

// The resolver types that rkyv derives do not implement `Debug`, and do not need to.
#![allow(missing_debug_implementations)]

use std::fmt;

use rkyv::{Archive, Deserialize, Serialize};

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash,
            Archive, Serialize, Deserialize, serde::Serialize, serde::Deserialize,
        )]
        #[rkyv(attr(allow(missing_docs, missing_debug_implementations)))]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl $name {
            /// The number as an index into a slice.
            pub fn index(self) -> usize {
                usize::try_from(self.0).expect("an id fits in usize")
            }

            /// Returns this number incremented by one.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("a counter never wraps within a run"))
            }
        }
    };
}

number!(
    /// The id of a worker process, from 0 to workers - 1. It is also the worker's rank in every reduction.
    WorkerId(u32),
    "worker "
);
number!(
    /// The id of a client (an owner of training data), from 0 to clients - 1. By default there is one client
    /// per worker. Reductions over clients are ordered by this id.
    ClientId(u32),
    "client "
);
number!(
    /// The id of a parameter server process. Server 0 also runs the coordinator.
    ServerId(u32),
    "server "
);
number!(
    /// The id of a shard, which is a part of the model's parameters owned by one thread. Shards are numbered
    /// across all servers.
    ShardId(u32),
    "shard "
);
number!(
    /// The index of a variable (a named tensor of the model) in the plan.
    VariableId(u32),
    ""
);
number!(
    /// The index of an embedding table in the plan.
    TableId(u32),
    "embedding table "
);
number!(
    /// The index of an optimizer step, counted from 0.
    Step(u64),
    ""
);

impl Step {
    /// A sentinel step that requests the final parameters, after every worker has finished.
    pub const RESULT: Self = Self(u64::MAX);
}

number!(
    /// The sequence number of a worker's push, counted from 0. It is never reused within a run.
    Sequence(u64),
    ""
);
number!(
    /// The number of updates that a shard has applied, within a lineage.
    Version(u64),
    ""
);
number!(
    /// The id of one history of parameter versions. It increases at every restore, so that messages from an
    /// abandoned history can be recognized.
    Lineage(u32),
    ""
);
number!(
    /// A counter that increases with every change to the set of member workers.
    MembershipVersion(u64),
    ""
);
number!(
    /// The id of a worker's participation from one join to the next. The coordinator issues a higher number
    /// at every join.
    Incarnation(u32),
    ""
);
number!(
    /// A count of training examples, including repetitions across epochs.
    Examples(u64),
    ""
);

number!(
    /// The id of a group of workers that make collective calls together.
    GroupId(u64),
    "group "
);

impl GroupId {
    /// The group of all workers.
    pub const WORLD: Self = Self(0);
}

number!(
    /// The index of a period between two barriers. A run alternates between training phases and idle periods:
    /// stage 2n is training phase n, and stage 2n + 1 is the idle period after it.
    Stage(u32),
    ""
);

impl Stage {
    /// Returns the stage of the training phase with this index.
    pub fn of_training(index: u32) -> Self {
        Self(index.saturating_mul(2))
    }

    /// Returns the index of the training phase that is running or has just finished.
    pub fn training(self) -> u32 {
        self.0 / 2
    }

    /// Whether the stage lies between two training phases, or after the last one.
    pub fn is_idle(self) -> bool {
        self.0 % 2 == 1
    }
}

/// The id of a run, which all of its processes share. It is displayed as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, missing_debug_implementations)))]
pub struct RunId(pub u64);

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
