//! Runs the optimizer of a built-in model on the worker, for `--staleness-scaling look-ahead`.

use std::slice;

use windlass_common::layout::Variable;
use windlass_common::look_ahead::LookAhead;
use windlass_common::optimizer::{Optimizer, OptimizerState, SliceUpdate, UpdateGradient};
use windlass_common::plan::Plan;

use crate::models::{Batch, EvalMetrics, InputShape, Model};

/// A model whose gradient is the corrected step of an optimizer at a learning rate of 1. The servers apply it with SGD, and
/// so with the learning rate of their schedule. A restarted worker begins with a new optimizer state.
#[derive(Debug)]
pub(crate) struct OwnOptimizer {
    model: Box<dyn Model>,
    optimizer: Optimizer,
    state: OptimizerState,
    correction: LookAhead,
    gradient: Vec<f32>,
}

impl OwnOptimizer {
    pub(crate) fn new(model: Box<dyn Model>, plan: &Plan) -> Self {
        let len = plan.layout().expect("a validated plan has a layout").total() as usize;
        Self {
            model,
            optimizer: plan.optimizer,
            state: OptimizerState::new(&plan.optimizer, len),
            correction: LookAhead::new(plan.cluster.workers_max()),
            gradient: vec![0.0; len],
        }
    }
}

impl Model for OwnOptimizer {
    fn variables(&self) -> Vec<Variable> {
        self.model.variables()
    }

    fn input(&self) -> InputShape {
        self.model.input()
    }

    fn gradient(&mut self, parameters: &[f32], batch: Batch<'_>, step: &mut [f32]) -> f32 {
        let (loss, steps) = (self.model.gradient(parameters, batch, &mut self.gradient), self.state.updates);
        self.optimizer.update(SliceUpdate {
            current: Some(parameters),
            next: step,
            gradient: UpdateGradient::Materialized(&self.gradient),
            state: &mut self.state,
            learning_rate: 1.0,
        });
        step.iter_mut().zip(parameters).for_each(|(next, current)| *next = current - *next);
        self.correction.correct(
            step,
            slice::from_ref(&(0..parameters.len())),
            steps,
            self.optimizer.momentum(),
        );
        loss
    }

    fn score(&mut self, parameters: &[f32], batch: Batch<'_>) -> EvalMetrics {
        self.model.score(parameters, batch)
    }
}
