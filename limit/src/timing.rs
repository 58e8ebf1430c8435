//! Times an operation that runs on several threads at once.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Returns the CPU time that this process has used, summed over all its threads.
pub fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

/// The wall-clock and CPU time of a series of push-pull exchanges.
#[derive(Clone, Copy, Debug)]
pub struct ExchangeTimes {
    /// The elapsed wall-clock time.
    pub wall: Duration,
    /// The CPU time of this process, which includes both servers and clients.
    pub cpu: Duration,
    /// The total number of exchanges over all clients.
    pub exchanges: u64,
}

impl ExchangeTimes {
    /// Returns the total exchanges per second over all clients.
    pub fn per_second(&self) -> f64 {
        self.exchanges as f64 / self.wall.as_secs_f64()
    }

    /// Returns the CPU seconds per exchange, summed over both ends.
    pub fn core_seconds(&self) -> f64 {
        self.cpu.as_secs_f64() / self.exchanges as f64
    }
}

/// Times `exchanges` calls of an operation on each of `clients` threads. Each thread gets its operation from
/// `prepare` and warms it up, and then all threads start together.
///
/// # Errors
/// If any client fails.
pub fn measure_concurrently<E: FnMut() -> anyhow::Result<()>>(
    clients: usize,
    exchanges: u64,
    prepare: impl Fn(usize) -> anyhow::Result<E> + Sync,
) -> anyhow::Result<ExchangeTimes> {
    const WARM_UP: u64 = 50;
    let ready = std::sync::Barrier::new(clients + 1);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..clients)
            .map(|client| {
                let (prepare, ready) = (&prepare, &ready);
                scope.spawn(move || -> anyhow::Result<()> {
                    let prepared = prepare(client).and_then(|mut exchange| {
                        (0..WARM_UP.min(exchanges)).try_for_each(|_| exchange())?;
                        Ok(exchange)
                    });
                    ready.wait();
                    let mut exchange = prepared?;
                    (0..exchanges).try_for_each(|_| exchange())
                })
            })
            .collect();
        ready.wait();
        let (start, before) = (Instant::now(), cpu_time());
        for thread in threads {
            thread.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        let (wall, cpu) = (start.elapsed(), cpu_time() - before);
        Ok(ExchangeTimes { wall, cpu, exchanges: exchanges * clients as u64 })
    })
}
