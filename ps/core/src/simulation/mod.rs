//! Decides in which order, and at which time, the requests of a simulated run reach its server.
//!
//! The shell [submits](Clock::submit) each request as it really arrives. The clock [releases](Clock::release) one once no
//! *running* worker could send an earlier one. A worker is running if it has no request in progress. The shell lets the
//! shard and the coordinator finish with that request, reports the [answers](Clock::answer) that they have sent, and asks
//! for the next. The order therefore depends only on the plan and on what the workers request.

mod network;
mod replay;
#[cfg(test)]
mod seeded_tests;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use windlass_common::ids::WorkerId;
use windlass_common::plan::Plan;
use windlass_common::wire::{RequestTiming, Stamp, WorkerReport};

use network::Network;
pub use network::PAYLOAD_FRACTION;
use replay::Trace;
use worker::{Departure, WorkerTime};

/// What the clock needs to know about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// What its worker has said about it.
    pub stamp: Stamp,
    /// How it is sent and answered.
    pub kind: RequestKind,
    /// The size of its payload.
    pub bytes: u64,
    /// Whether it can change the answer to another worker's [poll](RequestTiming::Poll).
    pub is_news: bool,
}

/// How a request is sent and answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// It has no answer.
    Notice,
    /// The server gets all of it, and then answers.
    Query,
    /// A push with a pull. The answer for one bucket is sent while the next ones are pushed.
    PushPull,
    /// A collective call, whose chunks and results are sent at the same time once all members have made it.
    Call,
}

/// Identifies a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId {
    /// The worker that has made it.
    pub worker: WorkerId,
    /// The number in its stamp.
    pub number: u32,
}

/// The clock of a simulated run. Times are microseconds since its start. `T` is a request as the shell holds it.
#[derive(Debug)]
pub struct Clock<T> {
    now: u64,
    /// Half of the round-trip time.
    latency_us: u64,
    buckets: f64,
    workers: Vec<Worker<T>>,
    /// The workers that have yet to make a request. Nothing is released until all have.
    absent: BTreeSet<WorkerId>,
    network: Network,
    flights: BTreeMap<RequestId, Flight<T>>,
    /// The requests that continue at a known time.
    timers: BTreeSet<(u64, RequestId)>,
    /// The requests that have reached the server, by their workers' turns.
    arrived: BTreeSet<(u64, RequestId)>,
    /// The polls that wait for news.
    polls: Vec<RequestId>,
    /// The answers since the last release, with their sizes.
    answers: Vec<(RequestId, u64)>,
    /// The turn that the next worker to be served gets.
    next_turn: u64,
    /// The turn of the latest news.
    news_turn: u64,
    trace: Trace,
}

#[derive(Debug)]
struct Worker<T> {
    time: WorkerTime,
    /// The requests that have not been scheduled yet, by number.
    queue: BTreeMap<u32, (Request, T)>,
    next_number: u32,
    /// The number of its requests in progress.
    flights: u32,
    /// Among requests that arrive together, that of the worker with the lowest turn is first. It was served least recently.
    turn: u64,
    /// Whether the worker will submit nothing more.
    is_closed: bool,
}

/// A request in progress.
#[derive(Debug)]
struct Flight<T> {
    request: Request,
    /// Is taken when the request is released.
    item: Option<T>,
    /// Whether the server has sent the answer, which may still be on its simulated way.
    is_answered: bool,
    departure: Departure,
    /// What remains to be done after the current leg.
    legs: VecDeque<Leg>,
    /// Since when the request has waited for other workers, and how long it has before.
    held_since: u64,
    held_us: u64,
}

/// One part of a request's way to the server and back.
#[derive(Clone, Copy, Debug)]
enum Leg {
    /// The servers wait for the last bytes of a step's gradients, which are computed at this time.
    Gradients(u64),
    Latency,
    /// The bytes to the servers, and those from them.
    Transfer([f64; 2]),
    News,
    Server,
}

impl<T> Clock<T> {
    /// A clock at the start of this run.
    pub fn new(plan: &Plan) -> Self {
        let worker = |id: WorkerId| Worker {
            time: WorkerTime::new(plan, id),
            queue: BTreeMap::new(),
            next_number: 0,
            flights: 0,
            turn: id.0.into(),
            is_closed: false,
        };
        Self {
            now: 0,
            latency_us: plan.links().link_latency.map_or(0, |round_trip| round_trip.0 / 2),
            buckets: plan.heterogeneity.simulation.map_or(1, |it| it.shards_per_server).into(),
            workers: plan.cluster.worker_ids().map(worker).collect(),
            absent: plan.cluster.worker_ids().collect(),
            network: Network::new(plan),
            flights: BTreeMap::new(),
            timers: BTreeSet::new(),
            arrived: BTreeSet::new(),
            polls: Vec::new(),
            answers: Vec::new(),
            next_turn: plan.cluster.workers.into(),
            news_turn: 0,
            trace: Trace::new(plan),
        }
    }

    /// The time of the latest release, or a later one that no running worker can precede.
    pub fn now(&self) -> u64 {
        self.now
    }

    /// Holds a request until its turn. It is dropped if its worker is unknown or closed.
    pub fn submit(&mut self, id: WorkerId, request: Request, item: T) {
        let Some(worker) = self.workers.get_mut(id.index()).filter(|worker| !worker.is_closed) else {
            return;
        };
        worker.queue.insert(request.stamp.number, (request, item));
        self.absent.remove(&id);
        self.schedule_if_idle(id);
    }

    /// Stops waiting for a worker that has disconnected, and holds `item` until its remaining notices are released.
    ///
    /// # Errors
    /// Returns `item` if the worker has left a request unfinished, which means that it has failed.
    pub fn close(&mut self, id: WorkerId, item: T) -> Result<(), T> {
        let Some(worker) = self.workers.get_mut(id.index()) else { return Err(item) };
        worker.is_closed = true;
        let own = RequestId { worker: id, number: 0 }..=RequestId { worker: id, number: u32::MAX };
        let is_notice = |request: &Request| request.kind == RequestKind::Notice;
        let is_finished = self.flights.range(own).all(|(_, it)| is_notice(&it.request) || it.is_answered);
        let mut queued = (worker.next_number..).zip(&worker.queue);
        let is_whole = queued.all(|(next, (&number, (request, _)))| next == number && is_notice(request));
        if self.absent.remove(&id) || !is_finished || !is_whole {
            worker.queue.clear();
            return Err(item);
        }
        let stamp = Stamp { number: worker.next_number + worker.queue.len() as u32, ..Stamp::default() };
        let request = Request { stamp, kind: RequestKind::Notice, bytes: 0, is_news: true };
        worker.queue.insert(stamp.number, (request, item));
        self.schedule_if_idle(id);
        Ok(())
    }

    /// Whether [`close`](Self::close) has been called for this worker.
    pub fn is_closed(&self, id: WorkerId) -> bool {
        self.workers.get(id.index()).is_some_and(|worker| worker.is_closed)
    }

    /// Advances the time, and returns the next request for the server. Returns `None` if the clock has to wait for a
    /// running worker, or if all workers wait for the server.
    pub fn release(&mut self) -> Option<(RequestId, T)> {
        self.send_answers();
        while self.absent.is_empty() {
            while let Some((_, id)) = self.timers.first().copied().filter(|&(at, _)| at <= self.now) {
                self.timers.pop_first();
                self.continue_flight(id);
            }
            let running = self.workers.iter().filter(|worker| worker.flights == 0 && !worker.is_closed);
            let first_running = running.map(|worker| (worker.time.earliest, worker.turn)).min();
            if let Some(&(turn, id)) = self.arrived.first() {
                return first_running
                    .is_none_or(|first| first > (self.now, turn))
                    .then(|| self.hand_over(id));
            }
            let next_timer = self.timers.first().map(|&(at, _)| at);
            match next_timer.into_iter().chain(self.network.next_end(self.now)).min() {
                Some(next) if first_running.is_none_or(|(earliest, _)| next <= earliest) => {
                    self.now = next;
                    self.network.take_ended(next).into_iter().for_each(|id| self.continue_flight(id));
                }
                None if first_running.is_none() && self.schedule_concurrent_requests() => {}
                _ => break,
            }
        }
        None
    }

    /// Records that the server has answered a released request with a payload of this size.
    pub fn answer(&mut self, id: RequestId, bytes: u64) {
        self.flights.get_mut(&id).expect("an answered request is in progress").is_answered = true;
        self.answers.push((id, bytes));
    }

    /// Repeats the waiting polls if nothing else can happen, because their answers may depend on a real timeout.
    pub fn repeat_polls_if_stalled(&mut self) {
        let is_blocked = |worker: &Worker<T>| worker.flights > 0 || worker.is_closed;
        let is_quiet = self.timers.is_empty() && self.arrived.is_empty() && self.answers.is_empty();
        if is_quiet && self.workers.iter().all(is_blocked) && self.network.next_end(self.now).is_none() {
            self.repeat_polls();
        }
    }

    /// Whether a worker has the reply to its latest background push at the end of its latest step.
    pub fn has_background_reply(&self, id: WorkerId) -> bool {
        self.workers[id.index()].time.has_background_reply()
    }

    /// How a worker has spent its time.
    pub fn report(&self, id: WorkerId) -> WorkerReport {
        self.workers[id.index()].time.report()
    }

    /// See [`Simulated::time_factors`](windlass_common::records::Simulated::time_factors).
    pub fn time_factors(&self, plan: &Plan) -> Vec<(u64, f64)> {
        self.trace.time_factors(plan)
    }

    fn schedule_if_idle(&mut self, id: WorkerId) {
        if self.workers[id.index()].flights == 0 {
            self.schedule(id);
        }
    }

    /// A script with several threads may need a later request to complete before an earlier one can.
    fn schedule_concurrent_requests(&mut self) -> bool {
        (0..self.workers.len() as u32).filter(|&id| self.schedule(WorkerId(id))).count() > 0
    }

    /// Starts a worker's next request. Returns false if that has not been submitted yet.
    fn schedule(&mut self, id: WorkerId) -> bool {
        let worker = &mut self.workers[id.index()];
        let id = RequestId { worker: id, number: worker.next_number };
        let Some((request, item)) = worker.queue.remove(&id.number) else { return false };
        worker.next_number += 1;
        worker.flights += 1;
        let departure = worker.time.send(&request);
        let mut legs = VecDeque::new();
        if request.stamp.timing == RequestTiming::Poll {
            legs.push_back(Leg::News);
        }
        if !Self::is_instant(&request) {
            legs.extend([
                Leg::Transfer([request.bytes as f64 * self.unshared_fraction(&request), 0.0]),
                Leg::Latency,
            ]);
        }
        legs.push_back(Leg::Server);
        let flight = Flight {
            request,
            item: Some(item),
            is_answered: false,
            departure,
            legs,
            held_since: 0,
            held_us: 0,
        };
        self.flights.insert(id, flight);
        self.timers.insert((departure.at, id));
        true
    }

    fn is_instant(request: &Request) -> bool {
        request.kind == RequestKind::Notice || request.stamp.timing == RequestTiming::Peek
    }

    /// The fraction of a request that precedes its answer, which is also the fraction of the answer that follows it.
    fn unshared_fraction(&self, request: &Request) -> f64 {
        match request.kind {
            RequestKind::Notice | RequestKind::Query => 1.0,
            RequestKind::PushPull => 1.0 / self.buckets,
            RequestKind::Call => 0.0,
        }
    }

    /// Takes a request through its next legs, until it has to wait or is complete.
    fn continue_flight(&mut self, id: RequestId) {
        let (now, worker) = (self.now, &mut self.workers[id.worker.index()]);
        let flight = self.flights.get_mut(&id).expect("only a request in progress continues");
        while let Some(leg) = flight.legs.pop_front() {
            flight.held_since = now;
            match leg {
                Leg::Gradients(at) if at + self.latency_us > now => {
                    let own_at = flight.departure.computed_at + self.latency_us;
                    flight.held_us += at + self.latency_us - own_at.max(now);
                    self.timers.insert((at + self.latency_us, id));
                }
                Leg::Latency if self.latency_us > 0 => drop(self.timers.insert((now + self.latency_us, id))),
                Leg::Transfer(bytes) if self.network.begin(id, bytes) => {}
                Leg::News if worker.turn >= self.news_turn => self.polls.push(id),
                Leg::Server => drop(self.arrived.insert((worker.turn, id))),
                _ => continue,
            }
            return;
        }
        worker.time.receive(now, &flight.request, flight.departure, flight.held_us);
        worker.flights -= 1;
        self.flights.remove(&id);
        self.schedule_if_idle(id.worker);
    }

    fn hand_over(&mut self, id: RequestId) -> (RequestId, T) {
        self.arrived.pop_first();
        let turn = self.next_turn;
        self.next_turn += 1;
        self.workers[id.worker.index()].turn = turn;
        let flight = self.flights.get_mut(&id).expect("an arrived request is in progress");
        let (request, item) = (flight.request, flight.item.take().expect("a request arrives once"));
        self.trace.add_request(id, request);
        if request.is_news && request.stamp.timing != RequestTiming::Poll {
            self.news_turn = turn;
            self.repeat_polls();
        }
        if request.kind == RequestKind::Notice {
            self.continue_flight(id);
        }
        (id, item)
    }

    fn repeat_polls(&mut self) {
        for id in std::mem::take(&mut self.polls) {
            self.flights.entry(id).and_modify(|poll| poll.held_us += self.now - poll.held_since);
            self.continue_flight(id);
        }
    }

    fn send_answers(&mut self) {
        let answers = std::mem::take(&mut self.answers);
        // Requests that are answered together have been combined, so each answer needs all of their gradients.
        let computed_at = answers.iter().map(|(id, _)| self.flights[id].departure.computed_at).max();
        for (id, bytes) in answers {
            self.trace.add_answer(id, bytes);
            let request = self.flights[&id].request;
            let (unshared, bytes) = (self.unshared_fraction(&request), bytes as f64);
            let flight = self.flights.get_mut(&id).expect("an answered request is in progress");
            flight.held_us += self.now - flight.held_since;
            if !Self::is_instant(&request) {
                flight.legs.extend([
                    Leg::Transfer([request.bytes as f64, bytes].map(|bytes| bytes * (1.0 - unshared))),
                    Leg::Gradients(computed_at.unwrap_or(0)),
                    Leg::Transfer([0.0, bytes * unshared]),
                    Leg::Latency,
                ]);
            }
            self.continue_flight(id);
        }
    }
}
