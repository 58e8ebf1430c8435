//! Simulates a disk that can be slow, be temporarily full, corrupt files or lose acknowledged writes.
//!
//! A file is complete once its write finishes, but a node crash can still lose it if it was not synced.
//! Readers see a new file only after a visibility delay. Each file has a checksum that detects corruption.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use windlass_common::ids::{Lineage, ServerId, ShardId};
use windlass_common::rng::{Rng, RngPurpose};
use windlass_ps_core::coordinator::CheckpointParts;
use windlass_ps_core::shard::ShardImage;

use super::config::DiskConfig;

/// On a disk with corruption enabled, one in this many reads returns corrupted bytes.
const READS_PER_CORRUPT_READ: u64 = 40;
/// The age after which even an unsynced file survives a node crash.
const SYNC_DELAY_US: u64 = 5_000_000;

/// The name of a file. Names are ordered by checkpoint, the oldest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileName {
    /// A shard's part of a checkpoint.
    Part(Lineage, u64, ShardId),
    /// A checkpoint's manifest, which marks the checkpoint as complete and lists its contents.
    Manifest(Lineage, u64),
}

#[derive(Clone, Debug)]
pub(super) enum FileContent {
    Part(Rc<ShardImage>),
    Manifest(Rc<CheckpointParts>),
}

impl FileContent {
    /// Encodes the content deterministically.
    fn bytes(&self) -> Vec<u8> {
        match self {
            Self::Part(image) => {
                let mut bytes = format!("{:?}", image.state).into_bytes();
                for slice in &image.slices {
                    bytes.extend_from_slice(&slice.optimizer_state.updates.to_le_bytes());
                    let floats = slice
                        .parameters
                        .iter()
                        .chain(slice.optimizer_state.vectors.iter().flat_map(|v| v.iter()));
                    let floats = floats.chain(slice.reference.iter().flat_map(|r| r.iter()));
                    floats.for_each(|x| bytes.extend_from_slice(&x.to_le_bytes()));
                }
                for ((client, worker), residual) in &image.residuals {
                    bytes.extend_from_slice(&[client.0.to_le_bytes(), worker.0.to_le_bytes()].concat());
                    residual.iter().for_each(|x| bytes.extend_from_slice(&x.to_le_bytes()));
                }
                bytes
            }
            Self::Manifest(complete) => format!("{complete:?}").into_bytes(),
        }
    }
}

/// Computes the 64-bit FNV-1a hash.
fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}

/// A checkpoint part or manifest on the simulated disk.
#[derive(Debug)]
struct File {
    /// The server that wrote the file, and whose crash can damage it.
    writer: ServerId,
    /// The undamaged content, which a read returns if the checksum of `bytes` matches.
    content: FileContent,
    /// The stored bytes, which may be corrupted or truncated.
    bytes: Vec<u8>,
    expected_checksum: u64,
    /// Whether the write has finished.
    is_written: bool,
    /// The time in microseconds at which the write finished, or began if it is unfinished.
    written_at: u64,
    /// The time in microseconds from which readers can see the file.
    visible_at: u64,
    /// Whether the file survives a crash as soon as it is written.
    is_synced: bool,
}

/// A disk that all servers share.
#[derive(Debug)]
pub(super) struct SimDisk {
    config: DiskConfig,
    rng: Rng,
    files: BTreeMap<FileName, File>,
    /// Files that were reported as written.
    acknowledged_files: BTreeSet<FileName>,
    /// The time until which writes fail, and the error message that they return.
    write_outage: (u64, &'static str),
    /// The run's latest lineage. This record survives every fault.
    lineage: Option<Lineage>,
    /// The number of reads into which a bit flip was injected.
    pub(super) corrupt_reads: u64,
    /// The number of fully written files that node crashes have truncated or removed.
    pub(super) lost_files: u64,
}

impl SimDisk {
    pub(super) fn new(seed: u64, config: DiskConfig) -> Self {
        let rng = Rng::new(seed, RngPurpose::Simulation(5));
        let (files, acknowledged_files) = (BTreeMap::new(), BTreeSet::new());
        Self {
            config,
            rng,
            files,
            acknowledged_files,
            write_outage: (0, ""),
            lineage: None,
            corrupt_reads: 0,
            lost_files: 0,
        }
    }

    /// Makes all writes fail until the given time.
    pub(super) fn fail_writes_until(&mut self, until: u64) {
        let reasons = ["there is no space left on the device", "the folder is read-only"];
        self.write_outage = (until.max(self.write_outage.0), reasons[self.rng.below(2) as usize]);
    }

    fn check_writable(&self, now: u64) -> Result<(), String> {
        if now < self.write_outage.0 { Err(self.write_outage.1.to_owned()) } else { Ok(()) }
    }

    /// Draws the duration of one read or write, in microseconds.
    pub(super) fn sample_latency(&mut self) -> u64 {
        let (least, most) = self.config.latency_us;
        least + self.rng.below(most - least + 1)
    }

    /// Starts a write, which [`SimDisk::finish_write`] completes.
    pub(super) fn begin_write(&mut self, now: u64, name: FileName, writer: ServerId, content: FileContent) {
        if self.check_writable(now).is_err() {
            return;
        }
        let mut bytes = content.bytes();
        let expected_checksum = checksum(&bytes);
        if self.rng.below(1_000_000) < self.config.corruption_ppm {
            let at = self.rng.below(bytes.len() as u64) as usize;
            bytes[at] ^= 1 << self.rng.below(8);
        }
        let is_synced = self.rng.below(1_000_000) >= self.config.unsynced_ppm;
        let (is_written, written_at, visible_at) = (false, now, u64::MAX);
        let file =
            File { writer, content, bytes, expected_checksum, is_written, written_at, visible_at, is_synced };
        self.files.insert(name, file);
    }

    /// Adds a file that is already synced and visible, as if it had been written before the run.
    pub(super) fn preload(&mut self, name: FileName, content: FileContent) {
        let bytes = content.bytes();
        let (expected_checksum, writer) = (checksum(&bytes), ServerId(0));
        let (is_written, written_at, visible_at, is_synced) = (true, 0, 0, true);
        let file =
            File { writer, content, bytes, expected_checksum, is_written, written_at, visible_at, is_synced };
        self.files.insert(name, file);
    }

    /// Completes a write and returns the file's checksum, or the reason why the write failed.
    pub(super) fn finish_write(&mut self, now: u64, name: FileName) -> Result<u64, String> {
        self.check_writable(now)?;
        let late = self.rng.below(self.config.visibility_delay_us + 1);
        let file = self.files.get_mut(&name).ok_or("it could not be opened")?;
        file.is_written = true;
        file.written_at = now;
        file.visible_at = now + late;
        self.acknowledged_files.insert(name);
        Ok(file.expected_checksum)
    }

    /// Returns whether a file's write was acknowledged, even if the file was later lost or removed.
    pub(super) fn was_written(&self, name: FileName) -> bool {
        self.acknowledged_files.contains(&name)
    }

    /// Truncates or removes the files that a terminated server was still writing. If its node crashed too,
    /// its recent unsynced files are lost in the same way.
    pub(super) fn handle_crash(&mut self, now: u64, writer: ServerId, is_node_crash: bool) {
        let (rng, lost) = (&mut self.rng, &mut self.lost_files);
        self.files.retain(|_, file| {
            let is_recent = now < file.written_at + SYNC_DELAY_US;
            let is_lost = is_node_crash && !file.is_synced && is_recent;
            if file.writer != writer || (file.is_written && !is_lost) {
                return true;
            }
            *lost += u64::from(file.is_written);
            // The file ends up empty, truncated or missing.
            let left = rng.below(file.bytes.len() as u64 + 1) as usize;
            file.bytes.truncate(left.min(file.bytes.len().saturating_sub(1)));
            file.visible_at = now;
            rng.below(2) == 0
        });
    }

    /// Returns the visible manifests, newest first.
    pub(super) fn manifests(&self, now: u64) -> Vec<(Lineage, u64)> {
        let seen = self.files.iter().filter(|(_, file)| file.visible_at <= now);
        let named = seen.filter_map(|(name, _)| match name {
            FileName::Manifest(lineage, number) => Some((*lineage, *number)),
            FileName::Part(..) => None,
        });
        let mut manifests: Vec<_> = named.collect();
        manifests.reverse();
        manifests
    }

    /// Returns the next checkpoint number, which is higher than that of any checkpoint with a visible file.
    pub(super) fn next_checkpoint_number(&self, now: u64) -> u64 {
        let seen = self.files.iter().filter(|(_, file)| file.visible_at <= now);
        let number = |name: &FileName| match name {
            FileName::Part(_, number, _) | FileName::Manifest(_, number) => *number,
        };
        seen.map(|(name, _)| number(name)).max().map_or(1, |number| number + 1)
    }

    /// Reads a file. Fails if the file is not visible or its checksum does not match.
    pub(super) fn read(&mut self, now: u64, name: FileName) -> Result<FileContent, String> {
        let file = self.files.get(&name).filter(|file| file.visible_at <= now);
        let file = file.ok_or_else(|| format!("{name:?} is missing"))?;
        let mut sum = checksum(&file.bytes);
        if self.config.corruption_ppm > 0
            && self.rng.below(READS_PER_CORRUPT_READ) == 0
            && !file.bytes.is_empty()
        {
            let mut misread = file.bytes.clone();
            misread[self.rng.below(file.bytes.len() as u64) as usize] ^= 1 << self.rng.below(8);
            self.corrupt_reads += 1;
            sum = checksum(&misread);
        }
        if sum != file.expected_checksum {
            return Err(format!("{name:?} is damaged"));
        }
        Ok(file.content.clone())
    }

    pub(super) fn remove(&mut self, checkpoint: (Lineage, u64)) {
        self.files.retain(|name, _| match name {
            FileName::Part(lineage, number, _) | FileName::Manifest(lineage, number) => {
                (*lineage, *number) != checkpoint
            }
        });
    }

    /// Simulates durably writing a coordinator decision, which fails only while the disk is unwritable.
    pub(super) fn write_decision(&mut self, now: u64) -> Result<(), String> {
        self.check_writable(now)
    }

    /// Returns the latest lineage recorded on the disk.
    pub(super) fn lineage(&self) -> Option<Lineage> {
        self.lineage
    }

    /// Durably records the start of a lineage.
    pub(super) fn begin_lineage(&mut self, now: u64, lineage: Lineage) -> Result<(), String> {
        self.check_writable(now)?;
        self.lineage = Some(lineage);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITER: ServerId = ServerId(1);
    const NAME: FileName = FileName::Part(Lineage(0), 1, ShardId(0));

    fn part() -> FileContent {
        FileContent::Part(Rc::new(ShardImage::default()))
    }

    fn store(disk: DiskConfig) -> SimDisk {
        SimDisk::new(1, disk)
    }

    #[test]
    fn interrupted_write_is_unreadable() {
        let mut store = store(DiskConfig::default());
        store.begin_write(0, NAME, WRITER, part());
        store.handle_crash(5, WRITER, false);
        assert!(store.read(5, NAME).is_err());
        store.begin_write(6, NAME, WRITER, part());
        assert!(store.finish_write(7, NAME).is_ok());
        store.handle_crash(8, WRITER, true);
        assert!(store.read(8, NAME).is_ok(), "a synced file must survive a node crash");
    }

    #[test]
    fn node_crash_loses_recent_unsynced_files() {
        let mut store = store(DiskConfig { unsynced_ppm: 1_000_000, ..DiskConfig::default() });
        let (old, other) = (FileName::Manifest(Lineage(0), 1), FileName::Part(Lineage(0), 1, ShardId(1)));
        for (at, name, writer) in
            [(0, old, WRITER), (SYNC_DELAY_US, NAME, WRITER), (SYNC_DELAY_US, other, ServerId(0))]
        {
            store.begin_write(at, name, writer, part());
            assert!(store.finish_write(at, name).is_ok());
        }
        store.handle_crash(SYNC_DELAY_US + 1, WRITER, false);
        assert!(store.read(SYNC_DELAY_US + 1, NAME).is_ok(), "a written file must survive a process crash");
        store.handle_crash(SYNC_DELAY_US + 1, WRITER, true);
        assert!(store.read(SYNC_DELAY_US + 1, NAME).is_err());
        assert!(store.read(SYNC_DELAY_US + 1, old).is_ok() && store.read(SYNC_DELAY_US + 1, other).is_ok());
    }

    #[test]
    fn corruption_and_full_disk_are_reported() {
        let mut store = store(DiskConfig { corruption_ppm: 1_000_000, ..DiskConfig::default() });
        store.begin_write(0, NAME, WRITER, part());
        assert!(store.finish_write(1, NAME).is_ok());
        assert!(store.read(2, NAME).unwrap_err().contains("damaged"));
        store.fail_writes_until(10);
        store.begin_write(3, NAME, WRITER, part());
        assert!(store.finish_write(4, NAME).is_err());
        assert!(store.begin_lineage(9, Lineage(1)).is_err() && store.lineage().is_none());
        assert!(store.begin_lineage(10, Lineage(1)).is_ok());
    }
}
