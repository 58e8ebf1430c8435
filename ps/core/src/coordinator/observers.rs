//! Admits observers, the processes that watch a run without training, and sends them status updates.

use windlass_common::wire::{Body, Reject};

use super::{Coordinator, Effect, OBSERVERS_MAX};
use crate::SessionId;

/// The connected observers.
#[derive(Debug, Default)]
pub(super) struct Observers {
    sessions: Vec<SessionId>,
    /// The observers that will be welcomed once the shards have been placed.
    waiting: Vec<SessionId>,
}

impl Observers {
    pub(super) fn contains(&self, session: &SessionId) -> bool {
        self.sessions.contains(session)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.iter().copied()
    }

    pub(super) fn remove(&mut self, session: SessionId) {
        self.sessions.retain(|&other| other != session);
        self.waiting.retain(|&other| other != session);
    }
}

impl Coordinator {
    /// Registers an observer. It is welcomed immediately if `welcome_now` is set, and otherwise once the
    /// shards are placed.
    pub(super) fn on_observer_joined(
        &mut self,
        session: SessionId,
        welcome_now: bool,
        out: &mut Vec<Effect>,
    ) {
        if self.has_ended() {
            return out.push(Effect::rejection(session, Reject::Ended));
        }
        if self.observers.sessions.len() >= OBSERVERS_MAX {
            let reason = Reject::TooManyObservers { limit: OBSERVERS_MAX as u32 };
            return out.push(Effect::rejection(session, reason));
        }
        self.observers.sessions.push(session);
        match welcome_now {
            true => self.welcome_observer(session, out),
            false => self.observers.waiting.push(session),
        }
    }

    fn welcome_observer(&self, session: SessionId, out: &mut Vec<Effect>) {
        self.welcome_non_worker(session, out);
        // The run may be over before the next status is sent.
        out.push(Effect::Send { session, body: Body::Status(Box::new(self.status())) });
    }

    pub(super) fn welcome_waiting_observers(&mut self, out: &mut Vec<Effect>) {
        for session in std::mem::take(&mut self.observers.waiting) {
            self.welcome_observer(session, out);
        }
    }

    pub(super) fn send_status(&self, out: &mut Vec<Effect>) {
        if !self.observers.sessions.is_empty() {
            let body = Body::Status(Box::new(self.status()));
            out.extend(self.observers.sessions().map(|session| Effect::Send { session, body: body.clone() }));
        }
    }
}
