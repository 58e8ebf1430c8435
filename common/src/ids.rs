//! Gives every id and count a type of its own, so that no two kinds of number can be mixed up.

// The resolvers that the archive macros make have no Debug and need none.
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
                usize::try_from(self.0).expect("an id of this process fits the address space")
            }

            /// The one after this one.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("a counter never wraps within a run"))
            }
        }
    };
}

number!(
    /// A worker process, 0 to workers - 1. The number is also its rank in every reduction.
    WorkerId(u32), "worker "
);
number!(
    /// An owner of data, 0 to clients - 1; by default there is one per worker. The number is also its place
    /// in every reduction over clients.
    ClientId(u32), "client "
);
number!(
    /// A parameter-server process. Server 0 also runs the coordinator.
    ServerId(u32), "server "
);
number!(
    /// A part of the model's values with one owner thread, numbered over all servers.
    ShardId(u32), "shard "
);
number!(
    /// A named tensor of the model, by its place in the plan.
    VariableId(u32), ""
);
number!(
    /// An embedding table of the model, by its place in the plan.
    TableId(u32), "embedding table "
);
number!(
    /// One optimizer step, counted from 0.
    Step(u64), ""
);

impl Step {
    /// Asked for instead of a step: the result, the values when every worker has done its part.
    pub const RESULT: Self = Self(u64::MAX);
}

number!(
    /// The running number of a worker's pushes, counted from 0; never reused in a run.
    Sequence(u64), ""
);
number!(
    /// How many updates a shard has applied, within a lineage.
    Version(u64), ""
);
number!(
    /// The history of a run. It rises at every restore, so that messages of an abandoned history are
    /// recognised.
    Lineage(u32), ""
);
number!(
    /// The membership version. It rises with every change of the members.
    MembershipVersion(u64), ""
);
number!(
    /// One life of a worker. The number rises with every join, and the coordinator issues it.
    Incarnation(u32), ""
);
number!(
    /// Training examples, counted with repetition over passes.
    Examples(u64), ""
);

number!(
    /// A set of workers that make collective calls together.
    GroupId(u64), "group "
);

impl GroupId {
    /// The group of all workers.
    pub const WORLD: Self = Self(0);
}

number!(
    /// A period between two barriers. A run alternates between its trainings and the idle periods after them: stage
    /// 2n is training n, and stage 2n + 1 follows it.
    Stage(u32), ""
);

impl Stage {
    /// The stage of the training with this index.
    pub fn of_training(index: u32) -> Self {
        Self(index.saturating_mul(2))
    }

    /// The index of the training that is running, or that has just finished.
    pub fn training(self) -> u32 {
        self.0 / 2
    }

    /// Whether the stage lies between two trainings, or after the last.
    pub fn is_idle(self) -> bool {
        self.0 % 2 == 1
    }
}

/// The former name of [`MembershipVersion`].
#[doc(hidden)]
pub use MembershipVersion as Term;

/// One training, from its first process to its last. Shown as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[derive(Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, missing_debug_implementations)))]
pub struct RunId(pub u64);

impl fmt::Display for RunId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
