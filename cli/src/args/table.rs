//! Lists the flags that say how tables of features are read.

use clap::{Args, ValueEnum};
use windlass_common::plan::{Decimal, Schema};
use windlass_worker::data::Scaling;

/// How tables of features are read.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct TableFlags {
    /// Leave out a column of CSV files, such as one of names or numbers of rows; may be given several times
    #[arg(long, value_name = "NAME", help_heading = "Model and data")]
    pub(crate) drop_column: Vec<String>,
    /// How features of CSV files are scaled by the training data: standard gives each column mean 0 and deviation 1; pixels
    /// divides all by 255; auto takes pixels for those and standard for the rest [default: auto; none for a model of your own]
    #[arg(long, value_enum, value_name = "HOW", help_heading = "Model and data")]
    pub(crate) scale: Option<ScaleFlag>,
    /// What to do where a CSV file has no value: refuse it, or take the mean of the column in the training data
    #[arg(long, value_enum, value_name = "WHAT", default_value_t, help_heading = "Model and data")]
    pub(crate) missing: MissingFlag,
    /// What separates decimals in CSV files whose numbers do not show it, such as 1,500
    #[arg(long, value_enum, value_name = "WHAT", help_heading = "Model and data")]
    pub(crate) decimal: Option<DecimalFlag>,
    /// Names of all classes, where the data at hand lack some [default: those of the training data, sorted]
    #[arg(long, value_name = "NAME,NAME,...", value_delimiter = ',', help_heading = "Model and data")]
    pub(crate) classes: Vec<String>,
    /// Names of the columns with features, in the order of the inputs of the model that --from names
    #[arg(skip)]
    pub(crate) features: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScaleFlag {
    Auto,
    Standard,
    Pixels,
    None,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum MissingFlag {
    #[default]
    Refuse,
    Mean,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum DecimalFlag {
    Point,
    Comma,
}

impl TableFlags {
    /// What the flags say of the data, before any has been read.
    pub(crate) fn schema(&self) -> Schema {
        Schema {
            classes: self.classes.clone(),
            features: self.features.clone(),
            dropped: self.drop_column.clone(),
            decimal: self.decimal.map(|flag| match flag {
                DecimalFlag::Point => Decimal::Point,
                DecimalFlag::Comma => Decimal::Comma,
            }),
            missing: (self.missing == MissingFlag::Mean).then(Vec::new),
            ..Schema::default()
        }
    }

    /// How features are scaled, with this if no flag says it.
    pub(crate) fn scaling(&self, usual: ScaleFlag) -> Option<Scaling> {
        match self.scale.unwrap_or(usual) {
            ScaleFlag::Auto => Some(Scaling::Auto),
            ScaleFlag::Standard => Some(Scaling::Standard),
            ScaleFlag::Pixels => Some(Scaling::Pixels),
            ScaleFlag::None => None,
        }
    }
}
