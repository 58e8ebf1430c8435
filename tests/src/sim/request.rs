//! Plays what a worker does between two answers: request, compute, notice a lost connection or a silent peer.

use windlass_common::exit::FailureKind;
use windlass_common::ids::{ShardId, WorkerId};
use windlass_common::rng::{Purpose, Rng};
use windlass_common::wire::WorkerReport;
use windlass_ps_core::shard::{self, Reply};
use windlass_ps_core::{SessionId, coordinator};

use super::network::{Place, UP};
use super::worker::Phase;
use super::{Happening, World};
use crate::cluster::Brought;
use crate::cluster::driver::{State, Wish};
use crate::cluster::links::Message;

/// A peer that has said nothing for this long is given up.
const SILENCE: u64 = 30_000_000;
/// How long a worker waits for the coordinator to say why shards refuse it.
const WORD: u64 = 2_000_000;
/// How long the last message may take to arrive.
const FAREWELL: u64 = 2_000_000;

impl World<'_> {
    pub(super) fn worker_answered(&mut self, worker: WorkerId, shard: ShardId, stream: usize, reply: Reply) {
        let now = self.now;
        let seat = &mut self.seats[worker.index()];
        if seat.phase != Phase::Working || seat.streams.get(shard.index()) != Some(&stream) {
            return;
        }
        seat.heard[shard.index()] = now;
        let mut wishes = Vec::new();
        if let Some(driver) = &mut seat.driver {
            let era = self.eras.get_mut(&driver.lineage()).expect("every lineage has a history");
            driver.reply(shard, reply, &mut era.gradients, &mut wishes);
            if driver.state == State::Succeeded {
                // The coordinator knows the reason, and is about to say it.
                driver.state = State::Training;
                let (life, request) = (seat.life, seat.request);
                let at = self.after(Place::Worker(worker), WORD);
                self.queue.push(at, Happening::Word { worker, life, request });
                return;
            }
        }
        self.grant(worker, wishes);
    }

    /// Carries out what a worker's driver asks for.
    pub(super) fn grant(&mut self, worker: WorkerId, wishes: Vec<Wish>) {
        let place = Place::Worker(worker);
        let (mut has_asked, mut is_broken) = (false, false);
        for wish in wishes {
            match wish {
                Wish::Request(shard, request) => {
                    if let Some((push, _)) = &request.push {
                        self.seat(worker).last_push = Some(push.sequence);
                    }
                    has_asked = true;
                    is_broken |= !self.ask_shard(worker, shard, shard::Event::Request(request));
                }
                Wish::Lookup(shard, lookup) => {
                    has_asked = true;
                    is_broken |= !self.ask_shard(worker, shard, shard::Event::Script(lookup));
                }
                Wish::Give(shard, given) => {
                    let stream = self.seat(worker).streams[shard.index()];
                    self.counts.add("given for checkpoints", 1);
                    if self.is_open(stream) {
                        self.send(stream, UP, Message::Shard(shard::Event::ResidualsSent(given)));
                    }
                }
                Wish::Compute => {
                    let at = self.now + self.computing(worker);
                    let seat = self.seat(worker);
                    seat.rejoins = 0;
                    let life = seat.life;
                    self.queue.push(at, Happening::Computed { worker, life });
                }
                Wish::ThrownAway => self.counts.add("thrown away", 1),
                Wish::Dropped(client, step) => {
                    let control = self.seat(worker).control.filter(|&c| self.is_open(c));
                    let Some(control) = control else {
                        self.end(place, "it could not say that a client has gone".into(), false);
                        return;
                    };
                    self.counts.add("dropped out", 1);
                    let session = SessionId(control as u64);
                    let dropped = coordinator::Event::Dropped { session, client, step };
                    self.send(control, UP, Message::Coordinator(dropped));
                }
                Wish::Done => {
                    // If this cannot be said, the request that follows cannot be made either.
                    if let Some(control) = self.seat(worker).control.filter(|&c| self.is_open(c)) {
                        self.counts.add("waited for the result", 1);
                        let done = coordinator::Event::WorkerDone { session: SessionId(control as u64) };
                        self.send(control, UP, Message::Coordinator(done));
                    }
                }
                Wish::Leave { steps } => self.leave(worker, true, steps),
                Wish::Abort { reason } => {
                    self.counts.add("diverged", 1);
                    self.say_last(worker, |session| coordinator::Event::Abort {
                        session: Some(session),
                        reason,
                        kind: Some(FailureKind::Diverged),
                    });
                }
            }
        }
        if !has_asked {
            return;
        }
        self.expect_answer(worker);
        if let Some(why) = self.seat(worker).stopped.take() {
            self.end(place, why, false);
        } else if is_broken
            || self.seat(worker).is_given_up
            || !self.seat(worker).control.is_some_and(|c| self.is_open(c))
        {
            self.broken(worker);
        }
    }

    /// Sends a request to a shard. Returns false if its stream is broken.
    fn ask_shard(&mut self, worker: WorkerId, shard: ShardId, request: shard::Event<Brought>) -> bool {
        let stream = self.seat(worker).streams[shard.index()];
        self.seat(worker).heard[shard.index()] = self.now;
        let is_open = self.is_open(stream);
        if is_open {
            self.send(stream, UP, Message::Shard(request));
        }
        is_open
    }

    fn leave(&mut self, worker: WorkerId, finished: bool, steps: u64) {
        let report = WorkerReport { finished, steps, ..WorkerReport::default() };
        self.say_last(worker, |session| coordinator::Event::WorkerLeft { session, report });
    }

    /// A worker goes when the coordinator has this.
    fn say_last(&mut self, worker: WorkerId, word: impl FnOnce(SessionId) -> coordinator::Event) {
        let place = Place::Worker(worker);
        let control = self.seat(worker).control.filter(|&c| self.is_open(c));
        let Some(control) = control else {
            self.end(place, "it could not leave in good order".into(), false);
            return;
        };
        let at = self.after(place, FAREWELL);
        let seat = self.seat(worker);
        seat.phase = Phase::Leaving;
        let life = seat.life;
        self.queue.push(at, Happening::Unheard { worker, life });
        self.send(control, UP, Message::Coordinator(word(SessionId(control as u64))));
    }

    /// Tells a worker to leave. It does so when it notices, which is while it waits, or just before.
    pub(super) fn leave_early(&mut self, worker: WorkerId) {
        let place = Place::Worker(worker);
        let seat = self.seat(worker);
        seat.is_to_leave = true;
        let notices = seat.is_waiting();
        if notices && self.is_running(place) && !self.processes[&place].is_paused(self.now) {
            self.leave(worker, false, 0);
        }
    }

    pub(super) fn is_open(&self, stream: usize) -> bool {
        let connection = self.net.streams[stream].connection;
        connection.is_some_and(|c| self.net.connections[c].ends[UP].is_open())
    }

    /// How long the next step takes.
    pub(super) fn computing(&mut self, worker: WorkerId) -> u64 {
        let compute = self.config.compute;
        let seat = self.seat(worker);
        seat.computed += 1;
        let key = u64::from(worker.0) << 40 | u64::from(seat.life) << 24 | seat.computed;
        let slow = compute.slow.filter(|(slow, _)| *slow == worker).map_or(1, |(_, factor)| factor);
        let mean = (compute.mean * slow) as f64;
        if compute.is_exponential {
            let unit = Rng::new(self.config.seed, Purpose::Simulation(1 << 60 | key)).unit();
            (-mean * libm::log(unit)).min(20.0 * mean) as u64
        } else {
            mean as u64
        }
    }

    pub(super) fn computed(&mut self, worker: WorkerId, life: u32) {
        let seat = &mut self.seats[worker.index()];
        if seat.life != life || !matches!(seat.phase, Phase::Working) && !seat.joins_again() {
            return;
        }
        if seat.joins_again() {
            let driver = seat.driver.as_mut().expect("who joins again has been at work");
            let (era, mut wishes) = (self.eras.get_mut(&driver.lineage()), Vec::new());
            let era = era.expect("every lineage has a history");
            driver.compute(&self.config.problem, &mut era.gradients, &mut wishes);
            assert!(wishes.is_empty(), "{worker} asks for nothing before it has joined again: {wishes:?}");
            return;
        }
        if let Some(why) = seat.stopped.take() {
            self.end(Place::Worker(worker), why, false);
            return;
        }
        let driver = seat.driver.as_mut().expect("who computes has values");
        if seat.is_to_leave {
            self.leave(worker, false, 0);
            return;
        }
        let mut wishes = Vec::new();
        let era = self.eras.get_mut(&driver.lineage()).expect("every lineage has a history");
        driver.compute(&self.config.problem, &mut era.gradients, &mut wishes);
        self.log.note(self.now, || format!("{worker} has computed {}", driver.steps()));
        self.grant(worker, wishes);
    }

    /// Handles a silence that was too long. It may happen only in a run in which a process was stopped.
    pub(super) fn silence(&mut self, worker: WorkerId, life: u32, request: u64) {
        let place = Place::Worker(worker);
        let patience = self.processes[&place].until(SILENCE) - 1;
        let seat = &self.seats[worker.index()];
        if seat.life != life || seat.request != request || !self.is_running(place) {
            return;
        }
        let heard = match seat.phase {
            Phase::Joining => seat.heard_control,
            Phase::Working => {
                let Some(driver) = &seat.driver else { return };
                let awaited = (0..seat.heard.len()).filter(|&shard| driver.awaits(shard));
                let Some(heard) = awaited.map(|shard| seat.heard[shard]).min() else { return };
                heard
            }
            _ => return,
        };
        if self.now >= heard + patience {
            let was_stopped = self.processes.values().any(|p| p.paused.1 > heard);
            assert!(was_stopped, "nobody says anything to {worker} for 30 s: {}", self.who_waits());
            self.counts.add("silent", 1);
            self.end(place, "nothing was said for 30 s".into(), false);
            return;
        }
        self.queue.push(heard + patience, Happening::Silence { worker, life, request });
    }

    /// From now on the worker expects a sign of life every now and then.
    pub(super) fn expect_answer(&mut self, worker: WorkerId) {
        let at = self.after(Place::Worker(worker), SILENCE);
        let seat = self.seat(worker);
        seat.request += 1;
        let (life, request) = (seat.life, seat.request);
        self.queue.push(at, Happening::Silence { worker, life, request });
    }
}
