//! Writes the metrics of a run for TensorBoard: `tensorboard --logdir runs`.
//!
//! An event file is a TFRecord of `Event` messages (tensorflow/core/util/event.proto). Scalars and
//! hyperparameters need so few fields that they are encoded by hand.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use windlass_common::plan::Plan;

use crate::run_dir::{TENSORBOARD_FILE, is_script_plan};

/// A file to which events are added.
#[derive(Debug)]
pub(crate) struct EventFile(File);

impl EventFile {
    /// Opens the file of this run, and writes the hyperparameters if it is new.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn open(directory: &Path, plan: &Plan, now_us: u64) -> io::Result<Self> {
        let path = directory.join(TENSORBOARD_FILE);
        let is_new = !path.exists();
        let mut file = Self(OpenOptions::new().append(true).create(true).open(path)?);
        if is_new {
            file.event(now_us, 0, |event| bytes(event, 3, b"brain.Event:2"))?;
            file.settings(now_us, plan)?;
        }
        Ok(file)
    }

    /// Adds a scalar.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn scalar(&mut self, at_us: u64, step: u64, name: &str, value: f64) -> io::Result<()> {
        self.event(at_us, step, |event| {
            message(event, 5, |summary| {
                message(summary, 1, |of| {
                    bytes(of, 1, name.as_bytes());
                    key(of, 2, 5);
                    of.extend((value as f32).to_le_bytes());
                });
            });
        })
    }

    /// Marks a restart, for which TensorBoard discards the earlier scalars from this step on.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn discard_from(&mut self, at_us: u64, step: u64) -> io::Result<()> {
        /// A `SessionLog` whose status is `START`.
        const SESSION_START: [u8; 2] = [1 << 3, 1];
        self.event(at_us, step, |event| bytes(event, 7, &SESSION_START))
    }

    /// Adds the hyperparameters, for the `hparams` plugin.
    fn settings(&mut self, now_us: u64, plan: &Plan) -> io::Result<()> {
        let (texts, numbers) = hyperparameters(plan);
        let mut started = Vec::new();
        for (name, value) in texts {
            setting(&mut started, name, |of| bytes(of, 3, value.as_bytes()));
        }
        for (name, value) in numbers {
            setting(&mut started, name, |of| double(of, 2, value));
        }
        double(&mut started, 5, now_us as f64 / 1e6);
        self.event(now_us, 0, |event| {
            message(event, 5, |summary| {
                message(summary, 1, |of| {
                    bytes(of, 1, b"_hparams_/session_start_info");
                    message(of, 9, |metadata| {
                        message(metadata, 1, |plugin| {
                            bytes(plugin, 1, b"hparams");
                            message(plugin, 2, |data| bytes(data, 3, &started));
                        });
                    });
                });
            });
        })
    }

    fn event(&mut self, at_us: u64, step: u64, fill: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        let mut event = Vec::new();
        double(&mut event, 1, at_us as f64 / 1e6);
        key(&mut event, 2, 0);
        varint(&mut event, step);
        fill(&mut event);
        let length = (event.len() as u64).to_le_bytes();
        let record = [&length[..], &masked(&length), &event, &masked(&event)].concat();
        self.0.write_all(&record)
    }
}

type Named<T> = Vec<(&'static str, T)>;

/// The settings that really apply to a run, as texts and as numbers.
fn hyperparameters(plan: &Plan) -> (Named<String>, Named<f64>) {
    let (cluster, codecs) = (&plan.cluster, plan.codecs);
    let mut texts = vec![
        ("mode", plan.mode_label()),
        ("push_codec", codecs.push.to_string()),
        ("pull_codec", codecs.pull.to_string()),
    ];
    let mut numbers = vec![
        ("workers", cluster.workers.into()),
        ("servers", cluster.servers.into()),
        ("seed", plan.seed as f64),
    ];
    let is_script = is_script_plan(plan);
    // With local steps, these are the settings of the outer optimizer.
    if !is_script || plan.training.interval.is_some() {
        texts.push(("optimizer", plan.optimizer.name().to_owned()));
        numbers.push(("rate", plan.schedule.rate));
    }
    if !is_script {
        let local = plan.mode.local();
        texts.push(("model", plan.model.name.clone()));
        numbers.extend(
            local.map_or(Some(plan.training.batch), |local| local.batch).map(|size| ("batch", size.into())),
        );
        numbers.extend(local.map(|local| ("local_rate", local.rate)));
    }
    (texts, numbers)
}

/// The checksum of a TFRecord: CRC-32C, rotated by 15 bits and offset by a constant.
fn masked(data: &[u8]) -> [u8; 4] {
    crc32c::crc32c(data).rotate_right(15).wrapping_add(0xa282_ead8).to_le_bytes()
}

fn varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// The number of a field, and how it is written: 0 is a varint, 1 eight bytes, 2 bytes with their length, 5 four bytes.
fn key(out: &mut Vec<u8>, field: u64, kind: u64) {
    varint(out, field << 3 | kind);
}

fn double(out: &mut Vec<u8>, field: u64, value: f64) {
    key(out, field, 1);
    out.extend(value.to_le_bytes());
}

fn bytes(out: &mut Vec<u8>, field: u64, value: &[u8]) {
    key(out, field, 2);
    varint(out, value.len() as u64);
    out.extend(value);
}

fn message(out: &mut Vec<u8>, field: u64, fill: impl FnOnce(&mut Vec<u8>)) {
    let mut inner = Vec::new();
    fill(&mut inner);
    bytes(out, field, &inner);
}

/// An entry of a map from names to values.
fn setting(out: &mut Vec<u8>, name: &str, value: impl FnOnce(&mut Vec<u8>)) {
    message(out, 1, |entry| {
        bytes(entry, 1, name.as_bytes());
        message(entry, 2, value);
    });
}

#[cfg(test)]
mod tests {
    use windlass_common::plan::{CUSTOM_MODEL, LocalWork, Mode, StalenessScaling};

    use super::*;
    use crate::testing::built_in_plan;

    #[test]
    fn only_settings_that_apply_are_hyperparameters() {
        let number = |plan: &Plan, name| {
            hyperparameters(plan).1.into_iter().find(|(of, _)| *of == name).map(|(_, n)| n)
        };
        let mut plan = built_in_plan();
        assert_eq!(number(&plan, "batch"), Some(64.0));
        let local = LocalWork { batch: Some(10), ..LocalWork::default() };
        plan.mode = Mode::Fedasync { scaling: StalenessScaling::None, local };
        assert_eq!((number(&plan, "batch"), number(&plan, "local_rate")), (Some(10.0), Some(0.1)));
        plan.model.name = CUSTOM_MODEL.into();
        assert_eq!(["batch", "rate", "local_rate"].map(|name| number(&plan, name)), [None; 3]);
    }
}
