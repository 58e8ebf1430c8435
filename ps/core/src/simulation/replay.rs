//! Estimates how long a simulated run would take at other bandwidths, by repeating its first requests without a server.

use std::collections::BTreeMap;

use windlass_common::plan::{LinkRate, Plan, SIMULATED_RATE_CHECKED};
use windlass_common::wire::RequestTiming;

use super::{Clock, Request, RequestId, RequestKind};

/// The trace has this many requests for each worker, but at least `REQUESTS_MIN`, which is many steps or rounds.
const REQUESTS_PER_WORKER: usize = 16;
const REQUESTS_MIN: usize = 1000;
/// Only this part of a truncated trace is timed. In the rest, the workers with the most requests have the links to themselves.
const TIMED_PERCENT: usize = 80;
/// The bandwidths that are tried, as divisors of the highest one.
const RATE_DIVISORS: [u64; 10] = [1000, 500, 200, 100, 50, 20, 10, 5, 2, 1];

/// The first requests of a run, in the order of their release.
#[derive(Debug)]
pub(super) struct Trace {
    entries: Vec<Entry>,
    entries_max: usize,
    /// The position of each request in `entries`.
    positions: BTreeMap<RequestId, usize>,
    /// The number of requests that have been released, including those after the trace.
    released: usize,
    latest_news: usize,
}

#[derive(Debug)]
struct Entry {
    id: RequestId,
    request: Request,
    /// The position of the request that has let the server answer this one, and the size of that answer.
    answer: Option<(usize, u64)>,
}

impl Trace {
    pub(super) fn new(plan: &Plan) -> Self {
        let entries_max = REQUESTS_MIN.max(REQUESTS_PER_WORKER * plan.cluster.workers as usize);
        Self { entries: Vec::new(), entries_max, positions: BTreeMap::new(), released: 0, latest_news: 0 }
    }

    pub(super) fn add_request(&mut self, id: RequestId, request: Request) {
        if request.is_news && request.stamp.timing != RequestTiming::Poll {
            self.latest_news = self.released;
        }
        if self.released < self.entries_max {
            self.positions.insert(id, self.released);
            self.entries.push(Entry { id, request, answer: None });
        }
        self.released += 1;
    }

    pub(super) fn add_answer(&mut self, id: RequestId, bytes: u64) {
        let Some(entry) = self.positions.get(&id).map(|&position| &mut self.entries[position]) else {
            return;
        };
        let is_poll = entry.request.stamp.timing == RequestTiming::Poll;
        entry.answer = Some((if is_poll { self.latest_news } else { self.released - 1 }, bytes));
    }

    /// If workers differ in speed, the bandwidth also changes how much each contributes, and so the steps that a run needs.
    pub(super) fn time_factors(&self, plan: &Plan) -> Vec<(u64, f64)> {
        let own_us = self.replay(plan).filter(|&us| us > 0 && plan.heterogeneity.slow_workers == 0);
        let mut plan = plan.clone();
        let factor = |divisor| {
            let rate = SIMULATED_RATE_CHECKED.0 / divisor;
            plan.heterogeneity.link_rate = Some(LinkRate(rate));
            let own_us = own_us?;
            Some((rate, self.replay(&plan)? as f64 / own_us as f64))
        };
        RATE_DIVISORS.into_iter().map(factor).collect::<Option<_>>().unwrap_or_default()
    }

    /// The time from the first step to the last request with a payload. Requests that were answered together are
    /// answered once all of them and their cause have arrived.
    pub(super) fn replay(&self, plan: &Plan) -> Option<u64> {
        let mut clock = Clock::new(plan);
        clock.trace.entries_max = 0;
        // For each cause, the requests that its answers still wait for, and those that it answers.
        let mut groups: BTreeMap<usize, (usize, Vec<&Entry>)> = BTreeMap::new();
        for (position, entry) in self.entries.iter().enumerate() {
            let mut request = Request { is_news: false, ..entry.request };
            if request.stamp.timing == RequestTiming::Poll {
                request.stamp.timing = RequestTiming::Blocking;
            }
            clock.submit(entry.id.worker, request, position);
            if let Some((cause, _)) = entry.answer {
                let (missing, answered) = groups.entry(cause).or_insert((1, Vec::new()));
                *missing += 1;
                answered.push(entry);
            }
        }
        clock.workers.iter_mut().for_each(|worker| worker.is_closed = true);
        let (mut released, mut end) = (0, 0);
        let timed = if self.released > self.entries.len() {
            self.entries.len() * TIMED_PERCENT / 100
        } else {
            self.released
        };
        while let Some((_, position)) = clock.release() {
            let entry = &self.entries[position];
            released += 1;
            if released <= timed && entry.request.kind != RequestKind::Notice && entry.request.bytes > 0 {
                end = clock.now();
            }
            for cause in entry.answer.map(|(cause, _)| cause).into_iter().chain([position]) {
                let Some((missing, answered)) = groups.get_mut(&cause) else { continue };
                *missing -= 1;
                for entry in answered.iter().filter(|_| *missing == 0) {
                    clock.answer(entry.id, entry.answer.map_or(0, |(_, bytes)| bytes));
                }
            }
        }
        let start = clock.workers.iter().filter_map(|worker| worker.time.first_step_at).min()?;
        end.checked_sub(start).filter(|_| released == self.entries.len())
    }
}
