//! Computes the scores and gradients of matrix factorization with biases (Koren, Bell and Volinsky 2009,
//! equation 5).
//!
//! `MatrixFactorization` describes two embedding tables, one for users and one for items. The caller looks up
//! the rows for a batch of ratings, and `MfGradients` holds one user gradient and one item gradient per
//! rating.

use windlass_common::embedding::{DIM_MAX, RowOptimizer, TableSpec};
use windlass_common::ids::TableId;
use windlass_common::layout::{Initializer, Variable};
use windlass_common::optimizer::Optimizer;
use windlass_common::plan::{Model, Plan};

/// The range of the random initial row elements. It must be small, because a user with few ratings retains
/// most of that noise.
const INIT_RANGE: f64 = 0.05;

/// The model `mf:FACTORS`. The row of a user or an item holds its factors, followed by its bias. The global bias is the
/// only dense parameter.
#[derive(Clone, Debug)]
pub struct MatrixFactorization {
    /// The number of latent factors per user or item, excluding the bias.
    factors: u32,
    /// The optimizer that the servers apply to the rows of both embedding tables.
    row_optimizer: RowOptimizer,
    /// The L2 penalty of each rating on its two rows. Decay on the servers would count once per step, so its strength
    /// would depend on the batch size.
    penalty: f32,
}

/// The gradients of half the squared error plus the penalty.
#[derive(Debug, Default)]
pub struct MfGradients {
    /// The mean squared error of the batch.
    pub squared_error: f32,
    /// The mean gradient of the global bias.
    pub bias: f32,
    /// The gradient of each rating's user row. It is not divided by the batch size, since few ratings share a row.
    pub users: Vec<f32>,
    /// The gradient of each rating's item row, which is also not divided by the batch size.
    pub items: Vec<f32>,
}

/// Why a matrix factorization cannot be built.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum MfError {
    #[error("model {name} has no valid number of factors; hint: use 1 to {}, as in mf:20", DIM_MAX - 1)]
    Factors { name: String },
    #[error("embedding tables do not support `--optimizer {name}`; hint: use adagrad, adam or sgd")]
    Optimizer { name: &'static str },
    #[error(
        "the plan's tensors and tables do not match its model {name} and its optimizer; hint: write it with `windlass plan`"
    )]
    Mismatch { name: String },
}

impl MatrixFactorization {
    /// The table with a row for each user.
    pub const USERS: TableId = TableId(0);
    /// The table with a row for each item.
    pub const ITEMS: TableId = TableId(1);

    /// Whether a model name refers to matrix factorization, even if its number of factors is invalid.
    pub fn is_named(name: &str) -> bool {
        name == "mf" || name.starts_with("mf:")
    }

    /// Creates the model from a name such as `mf:20`. The optimizer's weight decay becomes the L2 penalty.
    ///
    /// # Errors
    /// If the name is invalid, or embedding tables do not support the optimizer.
    pub fn new(name: &str, mut optimizer: Optimizer) -> Result<Self, MfError> {
        let factors = (name.strip_prefix("mf:").and_then(|factors| factors.parse().ok()))
            .filter(|factors| (1..DIM_MAX).contains(factors) && name == format!("mf:{factors}"))
            .ok_or_else(|| MfError::Factors { name: name.to_owned() })?;
        let penalty = optimizer.weight_decay_mut().map_or(0.0, std::mem::take) as f32;
        let row_optimizer = match optimizer {
            Optimizer::Sgd(settings) => RowOptimizer::Sgd(settings),
            Optimizer::Adagrad(settings) => RowOptimizer::Adagrad(settings),
            Optimizer::Adam(settings) => RowOptimizer::Adam(settings),
            other => return Err(MfError::Optimizer { name: other.name() }),
        };
        Ok(Self { factors, row_optimizer, penalty })
    }

    /// The model that a plan trains.
    ///
    /// # Errors
    /// As [`new`](Self::new), or if the plan has other tensors or tables.
    pub fn of_plan(plan: &Plan) -> Result<Self, MfError> {
        let model = Self::new(&plan.model.name, plan.optimizer)?;
        if model.spec() == plan.model {
            Ok(model)
        } else {
            Err(MfError::Mismatch { name: plan.model.name.clone() })
        }
    }

    /// The model as a plan describes it.
    pub fn spec(&self) -> Model {
        let table = |name| TableSpec::new(name, self.factors + 1, INIT_RANGE, self.row_optimizer);
        let bias = Variable::new("bias", &[1], Initializer::Zeros);
        Model {
            tables: vec![table("user"), table("item")],
            ..Model::new(format!("mf:{}", self.factors), vec![bias])
        }
    }

    /// The number of elements in a row.
    pub fn dim(&self) -> usize {
        self.factors as usize + 1
    }

    /// The sum of the three biases and the dot product of the factors. A missing row counts as zeros.
    pub fn score(bias: f32, user: Option<&[f32]>, item: Option<&[f32]>) -> f32 {
        let [(user_bias, user), (item_bias, item)] =
            [user, item].map(|row| row.and_then(<[f32]>::split_last).unwrap_or((&0.0, &[])));
        bias + user_bias + item_bias + user.iter().zip(item).map(|(u, v)| u * v).sum::<f32>()
    }

    /// The gradients of a batch. `users` and `items` have a row for each target.
    pub fn gradients(&self, bias: f32, users: &[f32], items: &[f32], targets: &[f32]) -> MfGradients {
        let mut gradients = MfGradients {
            users: Vec::with_capacity(users.len()),
            items: Vec::with_capacity(items.len()),
            ..MfGradients::default()
        };
        let (pairs, count) =
            (users.chunks_exact(self.dim()).zip(items.chunks_exact(self.dim())), targets.len() as f32);
        for ((user, item), target) in pairs.zip(targets) {
            let error = Self::score(bias, Some(user), Some(item)) - target;
            gradients.squared_error += error * error / count;
            gradients.bias += error / count;
            self.append_gradient(error, user, item, &mut gradients.users);
            self.append_gradient(error, item, user, &mut gradients.items);
        }
        gradients
    }

    fn append_gradient(&self, error: f32, row: &[f32], other: &[f32], gradients: &mut Vec<f32>) {
        let factors = self.factors as usize;
        gradients
            .extend(row[..factors].iter().zip(other).map(|(own, other)| error * other + self.penalty * own));
        gradients.push(error + self.penalty * row[factors]);
    }
}
