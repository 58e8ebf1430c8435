//! Writes the scores of a run where TensorBoard reads them: `tensorboard --logdir runs`.
//!
//! An event file is a TFRecord of `Event` messages (tensorflow/core/util/event.proto). Of these a scalar and the
//! hyper-parameters need so few fields that they are written here.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use windlass_common::plan::Plan;

use crate::evaluation::evaluator::Evaluation;
use crate::run_dir::TENSORBOARD_FILE;

/// A file to which events are added.
pub(crate) struct EventFile(File);

impl EventFile {
    /// Opens the file of this run, with its settings as hyper-parameters if it is new.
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

    /// Adds a number under this name.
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

    /// Adds an evaluation. Its step is the number of examples, which all modes have.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(crate) fn evaluation(&mut self, evaluation: &Evaluation) -> io::Result<()> {
        let metrics = &evaluation.metrics;
        let known = [("test/accuracy", metrics.accuracy), ("test/loss", metrics.loss)];
        for (name, value) in known.into_iter().filter_map(|(name, value)| Some((name, value?))) {
            self.scalar(evaluation.at_us, evaluation.examples, name, value)?;
        }
        let mut others = metrics.metrics.iter();
        others.try_for_each(|(name, value)| {
            self.scalar(evaluation.at_us, evaluation.examples, &format!("test/{name}"), *value)
        })
    }

    /// The settings that runs are compared by, for the plugin `hparams`.
    fn settings(&mut self, now_us: u64, plan: &Plan) -> io::Result<()> {
        let cluster = &plan.cluster;
        let texts = [
            ("model", plan.model.name.clone()),
            ("mode", plan.mode.to_string()),
            ("optimizer", plan.optimizer.name().to_owned()),
            ("push_codec", plan.codecs.push.to_string()),
            ("pull_codec", plan.codecs.pull.to_string()),
        ];
        let numbers = [
            ("workers", f64::from(cluster.workers)),
            ("servers", f64::from(cluster.servers)),
            ("batch", f64::from(plan.training.batch)),
            ("rate", plan.schedule.rate),
            ("seed", plan.seed as f64),
        ];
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

/// The checksum of a TFRecord: CRC-32C, turned by 15 bits and moved by a constant.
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
