//! Pools a setup call by secure aggregation, so that the server learns only its result.
//!
//! The sites announce a [blank](SetupCall::blank) call. The four steps of the sum then use the requests with which
//! they ask for its result. Two sums over different sites would reveal a difference, so a call has only one.

use std::time::Duration;

use windlass_common::ids::WorkerId;
use windlass_common::wire::{SetupCall, SumReply, SumRequest, SumStep};
use windlass_secure_sum::server::{Answers, Keys};
use windlass_secure_sum::{Error, STATISTIC_MAX, Terms, site};

use crate::error::StudyError;
use crate::setup::SetupPool;

/// A site's side of one call.
#[derive(Debug)]
pub struct MaskedCall {
    index: usize,
    /// The weight, followed by the weighted elements.
    statistics: Vec<f64>,
    stage: Option<Stage>,
}

#[derive(Debug)]
enum Stage {
    Advertised(site::Advertised),
    Shared(site::Shared),
    Masked(site::Masked),
}

impl MaskedCall {
    /// Prepares to mask the call at this position. Returns `None` if it has no data.
    ///
    /// # Errors
    /// If its numbers are too large.
    pub fn new(index: usize, call: &SetupCall) -> Result<Option<Self>, StudyError> {
        let (SetupCall::Mean { weight, elements, .. }, true) = (call, call.contributes()) else {
            return Ok(None);
        };
        let statistics = Vec::from_iter([&1.0].into_iter().chain(elements).map(|element| weight * element));
        if !statistics.iter().all(|statistic| statistic.abs() < STATISTIC_MAX) {
            return Err(StudyError::Usage(format!(
                "secure aggregation cannot pool a statistic whose sum over the rows reaches {STATISTIC_MAX:e}; \
                 hint: use larger units at all sites"
            )));
        }
        Ok(Some(Self { index, statistics, stage: None }))
    }

    /// Takes one step. Returns `None` if this site has dropped out of the server's attempt.
    pub fn reply(&mut self, SumRequest { id, step }: SumRequest) -> Option<SumReply> {
        let taken = match (step, self.stage.take()) {
            (SumStep::Keys { site, cohort, quorum }, _) => {
                Terms::for_statistics(self.index, cohort as usize, quorum as usize, self.statistics.len())
                    .and_then(|terms| site::Advertised::new(terms, site))
                    .map(|(next, message)| (Some(Stage::Advertised(next)), message))
            }
            (SumStep::Shares { roster }, Some(Stage::Advertised(stage))) => {
                stage.share(&roster).map(|(next, message)| (Some(Stage::Shared(next)), message))
            }
            (SumStep::Upload { mail }, Some(Stage::Shared(stage))) => stage
                .mask_statistics(&mail, &self.statistics)
                .map(|(next, message)| (Some(Stage::Masked(next)), message)),
            (SumStep::Answer { survivors }, Some(Stage::Masked(stage))) => {
                stage.reveal(&survivors).map(|message| (None, message))
            }
            // This site has restarted during the attempt.
            _ => return None,
        };
        let (stage, message) =
            taken.inspect_err(|error| tracing::warn!(%error, "leaving a masked sum")).ok()?;
        self.stage = stage;
        Some(SumReply { id, message })
    }
}

impl SetupPool {
    /// Makes one attempt at the open call, which these sites have announced as `blank`. A site gets `patience` for
    /// each step. Returns the result and its sites, or `None` if too many have dropped out.
    ///
    /// # Errors
    /// If the release of the sum cannot be saved.
    pub async fn masked_mean(
        &self,
        blank: &SetupCall,
        sites: Vec<WorkerId>,
        quorum: usize,
        patience: Duration,
    ) -> Result<Option<(SetupCall, Vec<WorkerId>)>, StudyError> {
        let (SetupCall::Mean { shape, elements, .. }, Some(index)) = (blank, self.open_index()) else {
            return Ok(None);
        };
        let released = self.released();
        let (quorum, sites) = if released.is_empty() { (quorum, sites) } else { (released.len(), released) };
        let mut attempt = Attempt { pool: self, sites, patience };
        let failed = |error: &Error| tracing::warn!(%error, "an attempt at a masked sum has failed");
        let collected = attempt.collect(index, quorum, 1 + elements.len()).await;
        let Ok((mut answers, survivors)) = collected.inspect_err(failed) else { return Ok(None) };
        let sites = attempt.sites.clone();
        self.release(&sites)?;
        let ask = |_| SumStep::Answer { survivors: survivors.clone() };
        attempt.step(ask, |site, reply| answers.receive(site, reply)).await;
        let Ok(sums) = answers.close().inspect_err(failed).map(|sum| sum.statistics()) else {
            return Ok(None);
        };
        let elements = sums[1..].iter().map(|sum| sum / sums[0]).collect();
        let result = SetupCall::Mean { shape: shape.clone(), weight: sums[0], elements };
        // The sites' parts could not be checked, and their weights may have been rounded to zero.
        Ok(Some((if result.check(index).is_ok() { result } else { result.withheld() }, sites)))
    }
}

/// The server's side of one attempt.
struct Attempt<'a> {
    pool: &'a SetupPool,
    /// The sites that have completed every step so far.
    sites: Vec<WorkerId>,
    patience: Duration,
}

impl Attempt<'_> {
    /// Runs the first three steps, which reveal nothing.
    async fn collect(
        &mut self,
        index: usize,
        quorum: usize,
        elements: usize,
    ) -> Result<(Answers, Vec<u8>), Error> {
        let mut keys = Keys::new(Terms::for_statistics(index, self.sites.len(), quorum, elements)?);
        let (cohort, quorum) = (self.sites.len() as u32, quorum as u32);
        self.step(|site| SumStep::Keys { site, cohort, quorum }, |site, reply| keys.receive(site, reply))
            .await;
        let (mut shares, roster) = keys.close()?;
        self.step(|_| SumStep::Shares { roster: roster.clone() }, |site, reply| shares.receive(site, reply))
            .await;
        let (mut uploads, mail) = shares.close()?;
        let ask = |site| SumStep::Upload { mail: mail[&site].clone() };
        self.step(ask, |site, reply| uploads.receive(site, reply)).await;
        uploads.close()
    }

    async fn step(
        &mut self,
        ask: impl Fn(u32) -> SumStep,
        mut accept: impl FnMut(u32, &[u8]) -> Result<(), Error>,
    ) {
        let steps = self.sites.iter().map(|&site| (site, ask(site.0)));
        let replies = self.pool.exchange(steps, self.patience).await;
        self.sites.retain(|site| replies.get(site).is_some_and(|reply| accept(site.0, reply).is_ok()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of steps in a sum.
    const ALL: usize = 4;

    fn call(site: u32) -> SetupCall {
        let elements = [1e-20, -0.1, 0.0, 1.7e9, -3e30].map(|size| size * (f64::from(site) - 0.3));
        SetupCall::Mean { shape: vec![5], weight: f64::from(10 + site), elements: elements.into() }
    }

    /// Makes an attempt among four sites, each of which falls silent after a number of steps.
    async fn attempt(pool: &SetupPool, steps: [usize; 4]) -> Option<(SetupCall, Vec<WorkerId>)> {
        let site = async |slot: u32| {
            let mut own = MaskedCall::new(0, &call(slot)).unwrap().unwrap();
            let mut left = steps[slot as usize];
            loop {
                match pool.answer(WorkerId(slot), 0, Some(call(slot).blank())).await.unwrap().request {
                    Some(_) if left == 0 => std::future::pending().await,
                    Some(request) => {
                        pool.receive(WorkerId(slot), own.reply(request).unwrap());
                        left -= 1;
                    }
                    None => {}
                }
            }
        };
        let (blank, sites) = (call(0).blank(), (0..4).map(WorkerId).collect());
        tokio::select! {
            result = pool.masked_mean(&blank, sites, 3, Duration::from_secs(10)) => result.unwrap(),
            _ = async { tokio::join!(site(0), site(1), site(2), site(3)) } => unreachable!(),
        }
    }

    fn assert_mean_of(count: u32, (result, sites): (SetupCall, Vec<WorkerId>)) {
        assert_eq!(sites, Vec::from_iter((0..count).map(WorkerId)));
        let calls = Vec::from_iter((0..count).map(call));
        let [found, expected] =
            [result, SetupCall::pooled(&Vec::from_iter(&calls)).unwrap()].map(|call| match call {
                SetupCall::Mean { elements, .. } if elements.len() == 5 => elements,
                other => panic!("{other:?}"),
            });
        assert!(found.iter().zip(&expected).all(|(a, b)| (a - b).abs() <= 1e-14 * b.abs()), "{found:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_site_counts_once_it_has_uploaded_numbers_of_any_size() {
        for (steps, count) in [(0, 3), (1, 3), (2, 3), (3, 4), (ALL, 4)] {
            let run = tempfile::tempdir().unwrap();
            let pool = SetupPool::open(run.path()).unwrap();
            assert_mean_of(count, attempt(&pool, [ALL, ALL, ALL, steps]).await.unwrap());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_server_repeats_a_lost_sum_only_over_the_same_sites() {
        let run = tempfile::tempdir().unwrap();
        assert_eq!(attempt(&SetupPool::open(run.path()).unwrap(), [ALL, ALL, 3, 0]).await, None);
        let pool = SetupPool::open(run.path()).unwrap();
        assert_eq!(attempt(&pool, [0, ALL, ALL, ALL]).await, None);
        assert_mean_of(3, attempt(&pool, [ALL; 4]).await.unwrap());
    }

    #[test]
    fn a_number_that_could_overflow_the_sum_is_rejected() {
        let call = SetupCall::Mean { shape: Vec::new(), weight: 1e6, elements: vec![-1e30] };
        assert!(MaskedCall::new(0, &call).is_err());
    }
}
