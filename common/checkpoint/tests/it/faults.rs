//! An in-memory store that injects the faults of disks and storage services, for tests and simulations.
//!
//! The store uses no threads and no clock, so the same seed, faults and calls give the same outcome. Each
//! operation has its own random stream, so an extra draw in one operation does not affect the others.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Cursor, ErrorKind};
use std::sync::{Mutex, MutexGuard, PoisonError};

use windlass_checkpoint::{ByteChunks, Store, StoreError, StoredFile, split_name};
use windlass_common::rng::{Rng, RngPurpose};

/// A fault that can be injected into a store operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum StoreFault {
    /// A put fails because the disk is full. The store is unchanged.
    Full,
    /// A put or delete fails because the store is read-only. The store is unchanged.
    ReadOnly,
    /// A put fails and leaves a truncated file under the final name, which a correct store never does.
    Torn,
    /// A put or delete succeeds but is not durable, so a crash may undo it or truncate the file.
    LostSync,
    /// A read succeeds but returns data with one flipped bit.
    FlippedBit,
    /// A read or list fails.
    Unreadable,
}

impl StoreFault {
    pub(crate) const ALL: [Self; 6] =
        [Self::Full, Self::ReadOnly, Self::Torn, Self::LostSync, Self::FlippedBit, Self::Unreadable];

    fn applies_to(self, operation: Operation) -> bool {
        match self {
            Self::Full | Self::Torn => operation == Operation::Put,
            Self::ReadOnly | Self::LostSync => matches!(operation, Operation::Put | Operation::Delete),
            Self::FlippedBit => operation == Operation::Read,
            Self::Unreadable => matches!(operation, Operation::Read | Operation::List),
        }
    }
}

/// A kind of store call into which a fault can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Put,
    Read,
    List,
    Delete,
}

/// A change that a crash may undo.
#[derive(Clone, Debug)]
struct UnsyncedChange {
    /// The name of the file that was written or deleted.
    name: String,
    /// The bytes that were written, or `None` for a deletion.
    bytes: Option<Vec<u8>>,
}

#[derive(Debug, Default)]
struct FaultyStoreState {
    /// The files that a reader sees.
    visible: BTreeMap<String, Vec<u8>>,
    /// The files as of their last durable change.
    durable: BTreeMap<String, Vec<u8>>,
    /// The changes that a crash may undo, in the order of the calls.
    pending: Vec<UnsyncedChange>,
    /// The faults that `inject` has queued, in the order in which they will occur.
    scripted_faults: VecDeque<StoreFault>,
    /// The probability of each random fault, per 1,000 operations that it applies to.
    rates: BTreeMap<StoreFault, u32>,
    /// The number of operations and crashes so far, which selects the next random stream.
    operations: u64,
    fault_counts: BTreeMap<StoreFault, u64>,
}

/// An in-memory store with seeded random faults and scripted faults. Without either, it behaves correctly.
#[derive(Debug)]
pub(crate) struct FaultyStore {
    seed: u64,
    state: Mutex<FaultyStoreState>,
}

impl FaultyStore {
    /// An empty store without faults.
    pub(crate) fn new(seed: u64) -> Self {
        Self { seed, state: Mutex::default() }
    }

    /// Injects `fault` at random into `per_thousand` of every 1,000 operations that it applies to.
    pub(crate) fn set_rate(&self, fault: StoreFault, per_thousand: u32) {
        self.state().rates.insert(fault, per_thousand);
    }

    /// Queues `fault` for the next operation that it applies to, after any faults that are already queued.
    pub(crate) fn inject(&self, fault: StoreFault) {
        self.state().scripted_faults.push_back(fault);
    }

    /// Clears all fault rates and queued faults. Unsynced changes remain unsynced.
    pub(crate) fn heal(&self) {
        let mut state = self.state();
        state.rates.clear();
        state.scripted_faults.clear();
    }

    /// Simulates a power failure. Durable changes survive. Each unsynced change is independently preserved,
    /// undone or, for a write, truncated, so a later change may survive while an earlier one is lost.
    pub(crate) fn crash(&self) {
        let mut state = self.state();
        let mut rng = self.rng(&mut state);
        let FaultyStoreState { visible, durable, pending, .. } = &mut *state;
        for change in pending.drain(..) {
            match (rng.below(3), change.bytes) {
                (0, _) => {}
                (1, Some(mut bytes)) => {
                    bytes.truncate(rng.below(bytes.len() as u64 + 1) as usize);
                    durable.insert(change.name, bytes);
                }
                (_, Some(bytes)) => {
                    durable.insert(change.name, bytes);
                }
                (_, None) => {
                    durable.remove(&change.name);
                }
            }
        }
        visible.clone_from(durable);
    }

    /// The files that a reader without faults would see.
    pub(crate) fn files(&self) -> BTreeMap<String, Vec<u8>> {
        self.state().visible.clone()
    }

    /// Durably modifies a file, bypassing the `Store` interface.
    pub(crate) fn tamper(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state();
        if let Some(mut bytes) = state.visible.get(name).cloned() {
            change(&mut bytes);
            state.commit(name, Some(bytes));
        }
    }

    /// Returns how many times each fault has been injected.
    pub(crate) fn fault_counts(&self) -> BTreeMap<StoreFault, u64> {
        self.state().fault_counts.clone()
    }

    fn state(&self) -> MutexGuard<'_, FaultyStoreState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn rng(&self, state: &mut FaultyStoreState) -> Rng {
        let operation = state.operations;
        state.operations += 1;
        Rng::new(self.seed, RngPurpose::Storage { operation })
    }

    /// Begins an operation. Returns the locked state, the fault to inject, if any, and the operation's random
    /// stream.
    fn begin(&self, operation: Operation) -> (MutexGuard<'_, FaultyStoreState>, Option<StoreFault>, Rng) {
        let mut state = self.state();
        let mut rng = self.rng(&mut state);
        let mut fault = None;
        if state.scripted_faults.front().is_some_and(|fault| fault.applies_to(operation)) {
            fault = state.scripted_faults.pop_front();
        }
        for (&candidate, &per_thousand) in state.rates.iter().filter(|(fault, _)| fault.applies_to(operation))
        {
            if rng.below(1000) < u64::from(per_thousand) {
                fault = fault.or(Some(candidate));
            }
        }
        if let Some(fault) = fault {
            *state.fault_counts.entry(fault).or_default() += 1;
        }
        (state, fault, rng)
    }

    fn failed(operation: &'static str, what: &str, kind: ErrorKind) -> StoreError {
        StoreError::Failed { operation, target: what.to_owned(), kind, reason: kind.to_string() }
    }
}

impl FaultyStoreState {
    /// Applies a change durably, and discards earlier unsynced changes to the same file so that a crash
    /// cannot restore them.
    fn commit(&mut self, name: &str, bytes: Option<Vec<u8>>) {
        self.pending.retain(|change| change.name != name);
        for files in [&mut self.visible, &mut self.durable] {
            match &bytes {
                Some(bytes) => files.insert(name.to_owned(), bytes.clone()),
                None => files.remove(name),
            };
        }
    }
}

impl Store for FaultyStore {
    fn put_pieces(&self, name: &str, length: u64, pieces: &mut ByteChunks<'_>) -> Result<(), StoreError> {
        split_name(name)?;
        let pieces: io::Result<Vec<_>> = pieces.collect();
        let mut bytes = pieces.map_err(|error| Self::failed("write", name, error.kind()))?.concat();
        assert_eq!(bytes.len() as u64, length);
        let (mut state, fault, mut rng) = self.begin(Operation::Put);
        match fault {
            Some(StoreFault::Full) => return Err(Self::failed("write", name, ErrorKind::StorageFull)),
            Some(StoreFault::ReadOnly) => {
                return Err(Self::failed("write", name, ErrorKind::ReadOnlyFilesystem));
            }
            Some(StoreFault::Torn) => {
                bytes.truncate(rng.below((bytes.len() as u64).max(1)) as usize);
                state.commit(name, Some(bytes));
                return Err(Self::failed("write", name, ErrorKind::Other));
            }
            Some(StoreFault::LostSync) => {
                state.visible.insert(name.to_owned(), bytes.clone());
                state.pending.push(UnsyncedChange { name: name.to_owned(), bytes: Some(bytes) });
            }
            _ => state.commit(name, Some(bytes)),
        }
        Ok(())
    }

    fn open(&self, name: &str) -> Result<StoredFile<'_>, StoreError> {
        split_name(name)?;
        let (state, fault, mut rng) = self.begin(Operation::Read);
        if fault == Some(StoreFault::Unreadable) {
            return Err(Self::failed("read", name, ErrorKind::Other));
        }
        let missing = || StoreError::Missing { location: self.place(), name: name.to_owned() };
        let mut bytes = state.visible.get(name).cloned().ok_or_else(missing)?;
        if fault == Some(StoreFault::FlippedBit) && !bytes.is_empty() {
            let bit = rng.below(bytes.len() as u64 * 8);
            bytes[(bit / 8) as usize] ^= 1 << (bit % 8);
        }
        Ok(StoredFile {
            location: name.to_owned(),
            bytes: bytes.len() as u64,
            reader: Box::new(Cursor::new(bytes)),
        })
    }

    fn list(&self) -> Result<Vec<String>, StoreError> {
        let (state, fault, _) = self.begin(Operation::List);
        match fault {
            Some(_) => Err(Self::failed("list", &self.place(), ErrorKind::Other)),
            None => Ok(state.visible.keys().cloned().collect()),
        }
    }

    fn delete(&self, name: &str) -> Result<(), StoreError> {
        split_name(name)?;
        let (mut state, fault, _) = self.begin(Operation::Delete);
        match fault {
            Some(StoreFault::ReadOnly) => {
                return Err(Self::failed("delete", name, ErrorKind::ReadOnlyFilesystem));
            }
            Some(StoreFault::LostSync) => {
                state.visible.remove(name);
                state.pending.push(UnsyncedChange { name: name.to_owned(), bytes: None });
            }
            _ => state.commit(name, None),
        }
        Ok(())
    }

    fn place(&self) -> String {
        "memory with faults".to_owned()
    }
}
