//! Stores the latest value that each worker has posted under each key.

use std::collections::{BTreeMap, VecDeque};

use windlass_common::ids::WorkerId;
use windlass_common::wire::{
    ControlResponse, POST_KEY_BYTES_MAX, POST_KEYS_MAX, POST_VALUE_BYTES_MAX, POSTS_BYTES_MAX, Reject,
};

use super::Coordinator;
use super::members::Worker;

/// The key-value pairs that each worker has posted, from oldest to newest.
#[derive(Debug, Default)]
pub(super) struct PostStore(BTreeMap<WorkerId, VecDeque<(String, Vec<u8>)>>);

impl PostStore {
    fn insert(&mut self, worker: WorkerId, key: String, value: Vec<u8>) {
        let posts = self.0.entry(worker).or_default();
        posts.retain(|(known, _)| *known != key);
        if posts.len() == POST_KEYS_MAX {
            posts.pop_front();
        }
        posts.push_back((key, value));
    }

    fn find(&self, worker: WorkerId, key: &str) -> Option<&[u8]> {
        self.0.get(&worker)?.iter().rfind(|(known, _)| known == key).map(|(_, value)| value.as_slice())
    }
}

impl Coordinator {
    /// Stores a worker's value, and returns every worker's latest value for the key. A worker that has not
    /// posted one is represented by an empty value if it may still post, and otherwise by `None`.
    pub(super) fn post(
        &mut self,
        id: WorkerId,
        key: &str,
        value: Vec<u8>,
    ) -> Result<ControlResponse, Reject> {
        let check_length = |what: &str, found: usize, limit: usize| {
            let reason = format!("{what} {found} bytes, over the limit of {limit}");
            if found > limit { Err(Reject::InvalidCall { reason }) } else { Ok(()) }
        };
        check_length("the key of a post has", key.len(), POST_KEY_BYTES_MAX)?;
        check_length("the value of a post has", value.len(), POST_VALUE_BYTES_MAX)?;
        self.posts.insert(id, key.to_owned(), value);
        let latest = |(&id, worker): (&WorkerId, &Worker)| {
            let is_blocked = worker.has_finished() && !self.stages.is_idle();
            let may_post = worker.is_active() && !worker.is_done && !is_blocked;
            self.posts.find(id, key).or(may_post.then_some(&[][..]))
        };
        let values = Vec::from_iter(self.workers.iter().map(latest));
        let total = values.iter().flatten().map(|value| value.len()).sum();
        check_length("the posts of all workers have", total, POSTS_BYTES_MAX)?;
        Ok(ControlResponse::Posts(values.into_iter().map(|value| value.map(<[u8]>::to_vec)).collect()))
    }
}
