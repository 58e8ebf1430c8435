//! Pools the calls that the sites' scripts make before they train, and saves the results with the run.
//!
//! Calls are matched by their position. Only the one after the agreed ones is open, and a member that comes later
//! just reads the results.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use windlass_common::ids::WorkerId;
use windlass_common::wire::{SetupAnswer, SetupCall, Site, SumReply, SumRequest, SumStep};

use crate::error::StudyError;
use crate::files;

const SETUP_FILE: &str = "setup.toml";
/// How long a request with a call waits for its result.
const RESULT_WAIT: Duration = Duration::from_secs(1);

/// The setup calls of one run, at its server or at a combiner.
#[derive(Debug)]
pub struct SetupPool {
    file: PathBuf,
    /// When the server restarted, if it already had results.
    resumed_at: Option<Instant>,
    state: watch::Sender<State>,
}

/// When the open call has enough members.
#[derive(Clone, Copy, Debug)]
pub struct SetupRule {
    /// The members whose calls must match.
    pub quorum: usize,
    /// The members that a mean waits for if it is the first call. Later ones wait for those that are present.
    pub awaited: usize,
    /// How long a quorum waits for the others.
    pub join_timeout: Duration,
    /// How long a silent member counts as present.
    pub rejoin_timeout: Duration,
}

/// The state of the open call.
#[derive(Clone, Debug, PartialEq)]
pub enum SetupProgress {
    /// No member waits for a mean.
    Idle,
    /// A mean needs further members.
    Waiting {
        /// Describes where each member is.
        places: String,
        /// The names of the members that have made no call.
        missing: Vec<String>,
        /// The time since the latest of the calls.
        waited: Duration,
    },
    /// The call can be agreed on.
    Ready {
        /// The result over the members whose calls match.
        result: SetupCall,
        /// Those that have contributed data.
        contributors: Vec<Site>,
    },
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct State {
    agreed: Vec<SetupCall>,
    /// The sites of the open call's masked sum, once they have been asked to unmask it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    released: Vec<WorkerId>,
    /// The requests of that sum's current step that have no reply yet.
    #[serde(skip)]
    requests: BTreeMap<WorkerId, SumRequest>,
    #[serde(skip)]
    replies: BTreeMap<WorkerId, Vec<u8>>,
    #[serde(skip)]
    callers: BTreeMap<WorkerId, Caller>,
}

#[derive(Debug, Default)]
struct Caller {
    /// Its version of the open call, and when that first arrived.
    call: Option<(SetupCall, Instant)>,
    /// The position that it has last asked for, and when.
    index: usize,
    heard_at: Option<Instant>,
    /// Whether an earlier call has been agreed on without it, so that later ones do not wait for it again.
    is_left_behind: bool,
}

impl SetupPool {
    /// Reads the results that the run in this directory has so far.
    ///
    /// # Errors
    /// If their file is unreadable or damaged.
    pub fn open(run: &Path) -> Result<Self, StudyError> {
        let (file, mut state) = (run.join(SETUP_FILE), State::default());
        if file.exists() {
            let text = std::fs::read_to_string(&file).map_err(StudyError::reading(&file))?;
            state = toml::from_str(&text)
                .map_err(|error| StudyError::invalid(&file)(error.message().to_owned()))?;
        }
        Ok(Self { resumed_at: file.exists().then(Instant::now), file, state: watch::Sender::new(state) })
    }

    /// The position of the open call, or `None` once training has begun.
    pub fn open_index(&self) -> Option<usize> {
        let agreed = &self.state.borrow().agreed;
        (agreed.last() != Some(&SetupCall::Train)).then_some(agreed.len())
    }

    /// The results so far.
    pub fn agreed(&self) -> Vec<SetupCall> {
        self.state.borrow().agreed.clone()
    }

    /// The only sites over which the open call may be summed, if a sum over them has been released and then lost.
    pub fn released(&self) -> Vec<WorkerId> {
        self.state.borrow().released.clone()
    }

    /// Resolves at the next request of a member after this call.
    pub fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut state = self.state.subscribe();
        async move { drop(state.changed().await) }
    }

    /// Decides whether the open call can be agreed on. Only members that train count.
    pub fn progress(&self, roster: &[Site], rule: SetupRule) -> SetupProgress {
        let state = self.state.borrow();
        let members = || roster.iter().filter(|site| site.trains());
        let call_of = |site: &Site| state.callers.get(&site.worker)?.call.as_ref();
        let calls =
            Vec::from_iter(members().filter_map(|site| call_of(site).map(|(call, at)| (site, call, *at))));
        let matching =
            |call: &SetupCall| Vec::from_iter(calls.iter().filter(|(_, other, _)| other.matches(call)));
        let group = calls.iter().map(|(_, call, _)| matching(call)).max_by_key(Vec::len).unwrap_or_default();
        let is_mean = |call: &SetupCall| matches!(call, SetupCall::Mean { .. });
        let has_all = members().all(|site| call_of(site).is_some() || !self.expects(&state, site, rule))
            && (calls.len() >= rule.awaited || !state.agreed.is_empty());
        // The other calls have no data to wait for.
        let is_urgent = |call, at: Instant| has_all || !is_mean(call) || at.elapsed() >= rule.join_timeout;
        if group.iter().filter(|(_, call, at)| is_urgent(call, *at)).count() >= rule.quorum
            && let Some(result) = SetupCall::pooled(&Vec::from_iter(group.iter().map(|(_, call, _)| *call)))
        {
            let with_data = group.iter().filter(|(_, call, _)| call.contributes());
            return SetupProgress::Ready {
                result,
                contributors: with_data.map(|&&(site, ..)| site.clone()).collect(),
            };
        }
        if !calls.iter().any(|(_, call, _)| is_mean(call)) {
            return SetupProgress::Idle;
        }
        let place = |site: &Site| match call_of(site) {
            Some((call, _)) => format!("{} is at {call}", site.name),
            None => format!("{} is not ready", site.name),
        };
        SetupProgress::Waiting {
            places: Vec::from_iter(members().map(place)).join("; "),
            missing: members().filter(|site| call_of(site).is_none()).map(|site| site.name.clone()).collect(),
            waited: calls.iter().map(|(.., at)| at.elapsed()).min().unwrap_or_default(),
        }
    }

    /// Saves the result of the open call, and then gives it to the members.
    ///
    /// # Errors
    /// If it cannot be saved.
    pub fn agree(&self, mut result: SetupCall) -> Result<(), StudyError> {
        if let SetupCall::Mean { weight, .. } = &mut result {
            // Sites do not need to learn how many rows the others have.
            *weight = f64::from(*weight > 0.0);
        }
        let agreed = Vec::from_iter(self.state.borrow().agreed.iter().chain([&result]).cloned());
        self.save(&State { agreed, ..State::default() })?;
        self.state.send_modify(|state| {
            state.released.clear();
            for caller in state.callers.values_mut() {
                caller.is_left_behind = match caller.call.take() {
                    Some((call, _)) => !call.matches(&result),
                    None => caller.is_left_behind || matches!(result, SetupCall::Mean { .. }),
                };
            }
            state.agreed.push(result);
        });
        Ok(())
    }

    /// Durably records that the open call's sum over these sites is about to be unmasked.
    pub(crate) fn release(&self, sites: &[WorkerId]) -> Result<(), StudyError> {
        self.save(&State { agreed: self.agreed(), released: sites.to_vec(), ..State::default() })?;
        self.state.send_modify(|state| state.released = sites.to_vec());
        Ok(())
    }

    /// Gives each site its step of a masked sum when it next asks, and returns the replies that arrive in time.
    pub(crate) async fn exchange(
        &self,
        steps: impl Iterator<Item = (WorkerId, SumStep)>,
        patience: Duration,
    ) -> BTreeMap<WorkerId, Vec<u8>> {
        let id = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        let requests = steps.map(|(site, step)| (site, SumRequest { id, step })).collect();
        self.state.send_modify(|state| (state.requests, state.replies) = (requests, BTreeMap::new()));
        let _ = timeout(patience, self.state.subscribe().wait_for(|state| state.requests.is_empty())).await;
        let mut replies = BTreeMap::new();
        self.state.send_modify(|state| {
            // A silent site counts toward another attempt only once it has repeated its call.
            for site in std::mem::take(&mut state.requests).into_keys() {
                state.callers.entry(site).or_default().call = None;
            }
            replies.append(&mut state.replies);
        });
        replies
    }

    /// Records a site's reply, unless it is a repetition or comes too late.
    pub(crate) fn receive(&self, site: WorkerId, reply: SumReply) {
        self.state.send_modify(|state| {
            if state.requests.get(&site).is_some_and(|request| request.id == reply.id) {
                state.requests.remove(&site);
                state.replies.insert(site, reply.message);
            }
        });
    }

    /// Records a member's call, or that it has none yet, and answers with the result at this position.
    pub(crate) async fn answer(
        &self,
        member: WorkerId,
        index: usize,
        call: Option<SetupCall>,
    ) -> Result<SetupAnswer, StudyError> {
        call.iter().try_for_each(|call| call.check(index)).map_err(StudyError::Rejected)?;
        self.state.send_modify(|state| {
            let (caller, now) = (state.callers.entry(member).or_default(), Instant::now());
            let since = caller.call.take().map_or(now, |(_, at)| at);
            caller.call = call.clone().filter(|_| index == state.agreed.len()).map(|call| (call, since));
            // A member that goes back to an earlier call has been started again.
            caller.is_left_behind &= index >= caller.index;
            (caller.index, caller.heard_at) = (index, Some(now));
        });
        if call.is_some() {
            let has_news = |state: &State| index < state.agreed.len() || state.requests.contains_key(&member);
            let _ = timeout(RESULT_WAIT, self.state.subscribe().wait_for(has_news)).await;
        }
        let state = self.state.borrow();
        let mut others = state.callers.values().filter_map(|caller| caller.call.as_ref());
        let rival = call.and_then(|own| others.find(|(other, _)| !other.matches(&own)));
        Ok(SetupAnswer {
            agreed: state.agreed.get(index).cloned(),
            rival: rival.map(|(call, _)| call.withheld()),
            request: state.requests.get(&member).filter(|_| index == state.agreed.len()).cloned(),
        })
    }

    fn save(&self, state: &State) -> Result<(), StudyError> {
        let text =
            toml::to_string(state).map_err(|error| StudyError::invalid(&self.file)(error.to_string()))?;
        files::write_private(&self.file, &text)
    }

    /// Whether a member is on its way to the open call. After a restart of the server, any of them may be.
    fn expects(&self, state: &State, site: &Site, rule: SetupRule) -> bool {
        let heard_at = match state.callers.get(&site.worker) {
            Some(caller) => caller.heard_at.filter(|_| !caller.is_left_behind),
            None => self.resumed_at,
        };
        heard_at.is_some_and(|at| at.elapsed() < rule.rejoin_timeout)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;
    use windlass_common::wire::{Presence, SiteCounts, SiteKind};

    use super::*;

    const RULE: SetupRule = SetupRule {
        quorum: 2,
        awaited: 3,
        join_timeout: Duration::from_secs(600),
        rejoin_timeout: Duration::from_secs(30),
    };

    fn is_ready(pool: &SetupPool) -> bool {
        let site = |slot| Site {
            worker: WorkerId(slot),
            name: format!("s{slot}"),
            kind: SiteKind::Trainer,
            is_revoked: false,
            presence: Presence::Enrolled,
            below: SiteCounts::default(),
        };
        matches!(pool.progress(&[0, 1, 2].map(site), RULE), SetupProgress::Ready { .. })
    }

    fn mean() -> SetupCall {
        SetupCall::Mean { shape: Vec::new(), weight: 1.0, elements: vec![0.1] }
    }

    async fn call_from_quorum(pool: &SetupPool, index: usize) {
        for slot in 0..2 {
            pool.answer(WorkerId(slot), index, Some(mean())).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_quorum_waits_for_a_slow_site_only_once() {
        let run = tempfile::tempdir().unwrap();
        let pool = SetupPool::open(run.path()).unwrap();
        call_from_quorum(&pool, 0).await;
        assert!(!is_ready(&pool));
        sleep(RULE.join_timeout).await;
        pool.answer(WorkerId(2), 0, None).await.unwrap();
        assert!(is_ready(&pool));
        pool.agree(mean()).unwrap();
        pool.answer(WorkerId(2), 0, None).await.unwrap();
        call_from_quorum(&pool, 1).await;
        assert!(is_ready(&pool));
    }

    #[tokio::test(start_paused = true)]
    async fn a_restarted_server_gives_its_sites_time_to_return() {
        let run = tempfile::tempdir().unwrap();
        SetupPool::open(run.path()).unwrap().agree(mean()).unwrap();
        let pool = SetupPool::open(run.path()).unwrap();
        call_from_quorum(&pool, 1).await;
        assert!(!is_ready(&pool));
        sleep(RULE.rejoin_timeout).await;
        assert!(is_ready(&pool));
    }
}
