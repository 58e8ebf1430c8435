//! Forwards packets between two TUN devices like a long link, for `benches/peers/sizes.py`.
//!
//! Usage: `long-link MBIT ROUND_TRIP_MS LOSS_PERCENT`, with the devices as standard input and output. The queue of each
//! direction holds one round trip. Twice a second, a line on standard error has the bytes offered and dropped so far.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use clap::Parser;
use windlass_common::rng::{Rng, RngPurpose};

const MTU: usize = 1500;
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

static OFFERED: AtomicUsize = AtomicUsize::new(0);
static DROPPED: AtomicUsize = AtomicUsize::new(0);

#[derive(Clone, Copy, Parser)]
struct Link {
    mbit: f64,
    round_trip_ms: u64,
    loss_percent: f64,
}

/// A packet, and when it arrives.
type Packet = (Instant, Vec<u8>);

impl Link {
    fn carry(self, mut device: File, mut rng: Rng, in_flight: &Sender<Packet>) -> anyhow::Result<()> {
        let (round_trip, mut free_at) = (Duration::from_millis(self.round_trip_ms), Instant::now());
        let mut buffer = [0; MTU];
        loop {
            let (bytes, now) = (device.read(&mut buffer)?, Instant::now());
            OFFERED.fetch_add(bytes, Ordering::Relaxed);
            if 100.0 * rng.unit() < self.loss_percent || free_at > now + round_trip {
                DROPPED.fetch_add(bytes, Ordering::Relaxed);
                continue;
            }
            free_at = free_at.max(now) + Duration::from_secs_f64(8.0 * bytes as f64 / (self.mbit * 1e6));
            in_flight.send((free_at + round_trip / 2, buffer[..bytes].to_vec()))?;
        }
    }
}

fn deliver(in_flight: Receiver<Packet>, mut device: File) {
    for (arrival, packet) in in_flight {
        thread::sleep(arrival.saturating_duration_since(Instant::now()));
        // A device that is not up yet loses the packet, as a real one would.
        let _ = device.write(&packet);
    }
}

fn main() -> anyhow::Result<()> {
    let link = Link::parse();
    let devices = [io::stdin().as_fd().try_clone_to_owned()?, io::stdout().as_fd().try_clone_to_owned()?];
    for direction in 0..2 {
        let (from, to) = (devices[direction].try_clone()?, devices[1 - direction].try_clone()?);
        let rng = Rng::new(std::process::id().into(), RngPurpose::Link { link: direction as u64 });
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || link.carry(from.into(), rng, &sender));
        thread::spawn(move || deliver(receiver, to.into()));
    }
    loop {
        thread::sleep(REPORT_INTERVAL);
        eprintln!("{} {}", OFFERED.load(Ordering::Relaxed), DROPPED.load(Ordering::Relaxed));
    }
}
