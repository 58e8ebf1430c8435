//! Defines the rules for partitioning training examples among clients.

#[cfg(test)]
mod tests;

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::no_fields;

/// The minimum number of examples per client with [`Partition::DirichletClass`] (NIID-Bench's
/// `min_require_size`).
pub const DIRICHLET_CLASS_EXAMPLES_MIN: u64 = 10;
/// The maximum number of attempts to sample a valid [`Partition::DirichletClass`] before it fails.
pub const DIRICHLET_CLASS_DRAWS_MAX: u64 = 1000;

/// The allowed values of a Dirichlet partition's `alpha` or `beta`.
const CONCENTRATION_RANGE: RangeInclusive<f64> = 1e-6..=1e6;
/// The allowed standard deviations of the log of a client's size, in a log-normal partition.
const SIGMA_RANGE: RangeInclusive<f64> = 0.0..=10.0;

/// A rule for partitioning the training examples among clients.
///
/// In TOML, this is a table whose `name` selects the rule. As a flag, it is `iid`, `shards:2`,
/// `dirichlet:1.0`, `dirichlet-class:0.5`, `lognormal:1.0`, `labels:2`, `column:writer` or `own`.
/// Deserializing TOML does not validate ranges, so call [`Partition::check`] afterward.
///
/// Every process computes the partition independently, so it must depend only on the seed, the labels and the
/// groups.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "name", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Partition {
    /// Shuffles the examples once and splits them evenly (McMahan et al. 2017, "Communication-Efficient
    /// Learning of Deep Networks from Decentralized Data", section 3).
    #[default]
    #[serde(deserialize_with = "no_fields")]
    Iid,
    /// Sorts the examples by label, splits them into equal data shards, and assigns the shards to clients at
    /// random. With two shards per client, this is the "pathological non-IID" partition of McMahan et al.
    /// 2017, section 3.
    Shards {
        /// The number of data shards per client, which is at least 1.
        per_client: u32,
    },
    /// Client k samples its class proportions `q_k ~ Dir(alpha p)`, where p is the class prior, and then
    /// draws floor(n/K) examples according to them (Hsu et al. 2019, "Measuring the Effects of Non-Identical
    /// Data Distribution for Federated Visual Classification", section 3). The remaining examples belong to
    /// no client.
    Dirichlet {
        /// The total concentration, over all classes.
        alpha: f64,
    },
    /// Splits each class among the clients according to Dir(beta), and resamples until every client has at
    /// least [`DIRICHLET_CLASS_EXAMPLES_MIN`] examples. This is the "distribution-based label imbalance" of
    /// NIID-Bench (Li et al. 2022, "Federated Learning on Non-IID Data Silos: An Experimental Study").
    ///
    /// A given concentration produces a different skew here than in [`Partition::Dirichlet`].
    DirichletClass {
        /// The concentration per client and class.
        beta: f64,
    },
    /// Gives the clients log-normally distributed sizes, and assigns examples at random as in
    /// [`Partition::Iid`].
    Lognormal {
        /// The standard deviation of the logarithm of a client's size. With 0, all clients have the same
        /// size.
        sigma: f64,
    },
    /// Each client owns some labels, and each label's examples are split evenly among its owners (NIID-Bench,
    /// "quantity-based label imbalance", `#C=k`).
    Labels {
        /// The number of labels per client, which is at least 1.
        per_client: u32,
    },
    /// Creates one client per distinct value of a CSV column. The column is not used as a feature.
    Column {
        /// The column's name.
        column: String,
    },
    /// Each worker brings its own data and acts as a single client, so nothing is partitioned.
    #[serde(deserialize_with = "no_fields")]
    Own,
}

/// An error from parsing a partition rule, or from checking that it is feasible.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[allow(missing_docs)]
pub enum PartitionError {
    #[error(
        "unknown partition {text:?}; hint: use iid, shards:2, dirichlet:1.0, dirichlet-class:0.5, \
         lognormal:1.0, labels:2, column:NAME or own"
    )]
    Unknown { text: String },
    #[error("partition {text:?} needs {what} after the colon; hint: for example, {example}")]
    Parameter { text: String, what: &'static str, example: &'static str },
    #[error("partition {partition}: the concentration must be between 1e-6 and 1e6")]
    Concentration { partition: Partition },
    #[error("partition {partition}: the standard deviation must be between 0 and 10")]
    Sigma { partition: Partition },
    #[error("partition {partition}: the number per client must be at least 1")]
    PerClient { partition: Partition },
    #[error("the column partition needs a column name; hint: use column:NAME")]
    ColumnName,
    #[error("the number of clients must be at least 1")]
    NoClients,
    #[error(
        "cannot partition {examples} training examples among {clients} clients, because each needs at least \
         one; hint: use fewer clients"
    )]
    Examples { clients: u32, examples: u64 },
    #[error(
        "partition shards:{per_client} needs {shards} shards for {clients} clients, but there are only \
         {examples} training examples; hint: use fewer clients or fewer shards"
    )]
    Shards { per_client: u32, clients: u32, shards: u64, examples: u64 },
    #[error(
        "partition {partition} gives each client at least {DIRICHLET_CLASS_EXAMPLES_MIN} examples, so \
         {clients} clients need {needed}, but there are only {examples} training examples; hint: use fewer \
         clients"
    )]
    DirichletClass { partition: Partition, clients: u32, needed: u64, examples: u64 },
}

impl Partition {
    /// The rule's name without its parameter.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Iid => "iid",
            Self::Shards { .. } => "shards",
            Self::Dirichlet { .. } => "dirichlet",
            Self::DirichletClass { .. } => "dirichlet-class",
            Self::Lognormal { .. } => "lognormal",
            Self::Labels { .. } => "labels",
            Self::Column { .. } => "column",
            Self::Own => "own",
        }
    }

    /// Returns the column that identifies each example's client, if the rule uses one. That column must be
    /// loaded with the data.
    pub fn group_column(&self) -> Option<&str> {
        match self {
            Self::Column { column } => Some(column),
            _ => None,
        }
    }

    /// Checks that this rule can partition `examples` examples among `clients` clients, as far as that can be
    /// determined without the data. [`Partition::Own`] partitions nothing, so it ignores `examples`.
    ///
    /// # Errors
    /// Describes why the partition is infeasible, and how to fix it.
    pub fn check(&self, clients: u32, examples: u64) -> Result<(), PartitionError> {
        self.check_parameter()?;
        if clients == 0 {
            return Err(PartitionError::NoClients);
        }
        if *self == Self::Own {
            return Ok(());
        }
        if u64::from(clients) > examples {
            return Err(PartitionError::Examples { clients, examples });
        }
        match self {
            Self::Shards { per_client } => {
                let (per_client, shards) = (*per_client, u64::from(clients) * u64::from(*per_client));
                if shards > examples {
                    return Err(PartitionError::Shards { per_client, clients, shards, examples });
                }
            }
            Self::DirichletClass { .. } => {
                let needed = u64::from(clients) * DIRICHLET_CLASS_EXAMPLES_MIN;
                if needed > examples {
                    let partition = self.clone();
                    return Err(PartitionError::DirichletClass { partition, clients, needed, examples });
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn check_parameter(&self) -> Result<(), PartitionError> {
        let partition = || self.clone();
        match self {
            Self::Shards { per_client: 0 } | Self::Labels { per_client: 0 } => {
                Err(PartitionError::PerClient { partition: partition() })
            }
            Self::Dirichlet { alpha: concentration } | Self::DirichletClass { beta: concentration }
                if !CONCENTRATION_RANGE.contains(concentration) =>
            {
                Err(PartitionError::Concentration { partition: partition() })
            }
            Self::Lognormal { sigma } if !SIGMA_RANGE.contains(sigma) => {
                Err(PartitionError::Sigma { partition: partition() })
            }
            // Names in a CSV header are trimmed, so a name with surrounding whitespace could never match.
            Self::Column { column } if column.is_empty() || column.trim() != column => {
                Err(PartitionError::ColumnName)
            }
            _ => Ok(()),
        }
    }
}

impl FromStr for Partition {
    type Err = PartitionError;

    /// Parses `name` or `name:argument`, and checks the argument's range.
    fn from_str(text: &str) -> Result<Self, PartitionError> {
        let unknown = || PartitionError::Unknown { text: text.to_owned() };
        let (name, parameter) = match text.trim().split_once(':') {
            Some((name, parameter)) => (name, Some(parameter.trim())),
            None => (text.trim(), None),
        };
        let missing =
            |what, example| move || PartitionError::Parameter { text: text.to_owned(), what, example };
        let count =
            |example| parameter.and_then(|p| p.parse().ok()).ok_or_else(missing("a whole number", example));
        let real = |example| parameter.and_then(|p| p.parse().ok()).ok_or_else(missing("a number", example));
        let partition = match (name, parameter) {
            ("iid", None) => Self::Iid,
            ("own", None) => Self::Own,
            ("shards", _) => Self::Shards { per_client: count("shards:2")? },
            ("labels", _) => Self::Labels { per_client: count("labels:2")? },
            ("dirichlet", _) => Self::Dirichlet { alpha: real("dirichlet:1.0")? },
            ("dirichlet-class", _) => Self::DirichletClass { beta: real("dirichlet-class:0.5")? },
            ("lognormal", _) => Self::Lognormal { sigma: real("lognormal:1.0")? },
            ("column", Some(column)) => Self::Column { column: column.to_owned() },
            ("column", None) => return Err(PartitionError::ColumnName),
            _ => return Err(unknown()),
        };
        partition.check_parameter()?;
        Ok(partition)
    }
}

impl fmt::Display for Partition {
    /// Writes the form that [`FromStr`] reads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        match self {
            Self::Iid | Self::Own => f.write_str(name),
            Self::Shards { per_client } | Self::Labels { per_client } => write!(f, "{name}:{per_client}"),
            Self::Dirichlet { alpha: number }
            | Self::DirichletClass { beta: number }
            | Self::Lognormal { sigma: number } => write!(f, "{name}:{number:?}"),
            Self::Column { column } => write!(f, "{name}:{column}"),
        }
    }
}
