//! Defines what a worker of a simulated run tells the clock about each request.

// The types that rkyv derives cannot be documented, and do not implement `Debug`.
#![allow(missing_docs, missing_debug_implementations)]

use rkyv::{Archive, Deserialize, Serialize};

/// Places a request among its worker's steps and other requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Stamp {
    /// The number of the worker's earlier requests, on all of its streams.
    pub number: u32,
    /// The steps that the worker has computed, including one that this request overlaps.
    pub steps: u32,
    pub timing: RequestTiming,
}

/// When a request is sent, and whether its worker waits for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RequestTiming {
    /// The worker computes nothing until it has the reply.
    #[default]
    Blocking,
    /// The request carries a gradient that is sent throughout the backward pass.
    Streamed,
    /// The request is one of several calls that a backward pass starts, each once its bytes are computed.
    InBackward,
    /// The worker computes its next steps meanwhile.
    Background,
    /// The worker repeats its previous request, because it is waiting for the others.
    Poll,
    /// The worker only asks the clock a question, which takes no time.
    Peek,
}
