//! Declares the flags that choose a model and its data.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use windlass_common::layout::Variable;
use windlass_common::plan::DecimalSeparator;

use super::values::{self, Choice, one_of};

const SEPARATORS: &[Choice<DecimalSeparator>] =
    &[("point", DecimalSeparator::Point, None), ("comma", DecimalSeparator::Comma, None)];

/// The built-in model and its data.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Model and data")]
pub(crate) struct DataFlags {
    /// 2nn, cnn, mlp:SIZES, logistic, fm:K, mf:K, ... [default: by data]
    ///
    /// softmax is 784-10, 2nn is 784-200-200-10, and cnn has two convolutions. For other data, list the layer
    /// sizes from input features to classes, such as mlp:13-32-3. The default is 2nn for data with the
    /// shape of MNIST, and otherwise an mlp with one hidden layer.
    ///
    /// logistic, linear (regression) and fm:8 (a factorization machine with 8 factors) hash their features and
    /// stream their files. These models are the default for data with id columns or continuous labels, for
    /// part files and for LIBSVM files. By default they use --optimizer ftrl, with a learning rate, a batch
    /// size and a number of epochs that fit the data.
    ///
    /// mf:20 is a recommender: matrix factorization with 20 factors, for a file of ratings. Its defaults are
    /// --optimizer adagrad with --lr 0.15, --batch-size 256, at least 20 epochs, and a
    /// --weight-decay that depends on the number of ratings per user and item.
    #[arg(long, value_name = "NAME")]
    pub(crate) model: Option<String>,
    /// Data file or directory [default: MNIST]
    ///
    /// A file is CSV, TSV, LIBSVM or Parquet, and may be a pipe. A directory holds train.csv and test.csv, four IDX
    /// files, or part files. Text and IDX files may be gzipped. Without this flag, the
    /// path comes from --plan, then from WINDLASS_DATA. Otherwise the built-in copy of MNIST is used.
    #[arg(long = "data", id = "data", value_name = "PATH")]
    pub(crate) path: Option<PathBuf>,
    /// File to evaluate the model on [default: test.csv, or a sixth of --data]
    #[arg(long, value_name = "FILE")]
    pub(crate) test_data: Option<PathBuf>,
    /// Name or position of the label
    ///
    /// Positions count from 1. Without this flag, if the file has no column named `label`, a column named
    /// `target` or `class` is used instead.
    #[arg(long, value_name = "NAME", default_value = windlass_worker::data::LABEL_COLUMN)]
    pub(crate) label_column: String,
    /// Whether the label is a class or a number [default: by data]
    ///
    /// Without this flag, the task is regression if the label column has more than 20 distinct numbers,
    /// unless these numbers count up from 0 or 1. --metric rmse also selects regression. Only linear, fm and
    /// mf predict numbers.
    #[arg(long, value_enum, value_name = "TASK")]
    pub(crate) task: Option<Task>,
    /// CSV column to ignore: a name, a position or a range; can be repeated
    #[arg(long, value_name = "NAME")]
    pub(crate) drop_column: Vec<String>,
    /// Columns whose numbers are ids: names, positions, or ranges such as 15-40
    ///
    /// This flag applies to the models logistic, linear and fm. If you omit --model, the flag selects one of
    /// these models. You do not need to list text columns.
    #[arg(long, value_name = "COLUMN,...", value_delimiter = ',')]
    pub(crate) categorical: Vec<String>,
    /// In federated modes, hash the features of logistic, linear and fm into 2^N rows [default: 18]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=28))]
    pub(crate) hash_bits: Option<u32>,
    /// One-hot encode a CSV column with these categories; can be repeated
    ///
    /// Text columns with up to 100 distinct values are encoded without this flag, except in a study and with
    /// --partition own. If a value contains a comma, put the value in double quotes, as in a CSV file.
    #[arg(long, value_name = "COLUMN=VALUE,...", value_parser = values::categories)]
    pub(crate) categories: Vec<(String, Vec<String>)>,
    /// How to scale the features of a table [default: auto; none for a custom model]
    #[arg(long, value_enum, value_name = "METHOD")]
    pub(crate) scale: Option<ScaleFlag>,
    /// How to handle missing values in numeric and boolean CSV columns
    ///
    /// Without this flag, logistic, linear and fm learn a weight for the missing values of each column, and the other
    /// built-in models use the mean. With --partition own, --dp-clip or a custom model, missing values are an error.
    #[arg(long, value_enum, value_name = "POLICY")]
    pub(crate) missing: Option<MissingFlag>,
    /// Decimal separator, for CSV files with ambiguous numbers such as 1,500
    #[arg(long, value_name = "SEPARATOR", value_parser = one_of(SEPARATORS))]
    pub(crate) decimal: Option<DecimalSeparator>,
    /// All class names, if the local data lacks some [default: the training labels, sorted]
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub(crate) classes: Vec<String>,
    /// Hold out this many training examples and evaluate on them instead of the test set
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) validation: u64,
}

/// The ratings of the built-in recommender.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Ratings")]
pub(crate) struct RatingFlags {
    /// Column with the user ids: a name, or a position from 1 [default: detected]
    #[arg(long, value_name = "COLUMN")]
    pub(crate) user_column: Option<String>,
    /// Column with the item ids: a name, or a position from 1 [default: detected]
    #[arg(long, value_name = "COLUMN")]
    pub(crate) item_column: Option<String>,
    /// Column with the ratings: a name, or a position from 1 [default: detected]
    #[arg(long, value_name = "COLUMN")]
    pub(crate) rating_column: Option<String>,
    /// L2 penalty on each user and item; users and items with few ratings shrink most [default: 3]
    ///
    /// The penalty is the same for every user and item, whereas --weight-decay applies once for each rating
    /// that the user or item has.
    #[arg(long, value_name = "STRENGTH")]
    pub(crate) row_penalty: Option<f64>,
}

/// The model of a custom worker program.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Custom worker")]
pub(crate) struct CustomModelFlags {
    /// A parameter tensor of a custom model, such as weight:8x1; repeat it for each tensor, in order
    ///
    /// INIT is zeros (the default), he-normal or he-normal=FAN_IN. The default fan-in is the product of all
    /// dimensions but the last. This flag requires --worker-program. A custom model is not evaluated.
    #[arg(long = "variable", value_name = "NAME:SHAPE[:INIT]", value_parser = values::variable,
          requires = "examples", conflicts_with = "model")]
    pub(crate) variables: Vec<Variable>,
    /// Training examples per epoch of a custom model
    #[arg(long, value_name = "N", requires = "variables")]
    pub(crate) examples: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Task {
    /// Predict a class
    Classification,
    /// Predict a number
    Regression,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ScaleFlag {
    /// Use pixels for image data, and standard otherwise
    Auto,
    /// Give each column mean 0 and standard deviation 1
    Standard,
    /// Divide by 255
    Pixels,
    /// Leave the features unchanged
    None,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum MissingFlag {
    /// Reject the file
    Error,
    /// Use the column's mean over the training data
    Mean,
}
