//! Implements `windlass top`, a live view of a run's workers, shards and problems.

mod json;
mod screen;
mod sites;
mod table;
mod terminal;

use std::io::IsTerminal;
use std::path::Path;
use std::time::{Duration, Instant};

use windlass_common::exit::Exit;
use windlass_common::plan::Plan;
use windlass_common::wire::{Phase, Status, StopReason};
use windlass_process::{Failure, OrExit, Outcome};
use windlass_runs::record::RunRecord;
use windlass_runs::run_dir::discovery::{RunAddress, current_run};
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, StatusEvent, StatusStream};

use crate::args::TopFlags;
use crate::launcher::can_roll_back;
use crate::launcher::signals::Interrupts;
use crate::ui::pace::Pace;
use screen::{Size, render};
use terminal::FullScreen;

/// The time between two statuses when they are printed instead of drawn.
const PRINT_INTERVAL: Duration = Duration::from_secs(1);
/// The line width when standard output is not a terminal.
const DEFAULT_WIDTH: usize = 110;
const CTRL_C: u8 = 3;

/// The time between two attempts to reconnect to a run that is recovering from a checkpoint.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of each such attempt.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECTION_LOST: &str = "lost the connection to the run";

/// Shows a run until it ends, or once. If a run with checkpoints loses its coordinator, this reconnects.
///
/// # Errors
/// If the run is unreachable or fails, or if the command is interrupted, which does not affect the run.
pub(crate) async fn run(flags: TopFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let address = RunAddress::of(&flags.run.address, flags.run.identity.as_deref())?;
    let timeout = Duration::from_secs(flags.connect_timeout);
    let connected =
        interrupts.race(Observer::watch(&address.coordinator, &address.identity, timeout)).await?;
    let statuses =
        connected.or_fail(Exit::Network, format!("could not connect to run {}", flags.run.address))?;
    let plan = statuses.plan().clone();
    let output = match flags.json {
        true => Output::Json,
        false if std::io::stdout().is_terminal() && !flags.once => Output::Screen(FullScreen::enter()),
        false => Output::Text,
    };
    let record = record_of(&flags, &plan);
    let top =
        Top { plan, record, output, pace: Pace::default(), started_at: Instant::now(), printed_at: None };
    top.follow(statuses, &flags, &mut interrupts).await
}

/// The record of a run that is named by its directory.
fn record_of(flags: &TopFlags, plan: &Plan) -> Option<RunRecord> {
    let directory = Some(Path::new(&flags.run.address)).filter(|path| path.is_dir())?;
    Some(RunRecord::new(&current_run(directory), plan.clone()))
}

/// Reconnects after the connection was lost, for as long as the run may wait for its servers.
async fn reconnect(flags: &TopFlags, plan: &Plan, cause: ClientError) -> Outcome<StatusStream> {
    let timeout = Duration::from_secs(plan.cluster.join_deadline_s.max(flags.connect_timeout));
    let started_at = Instant::now();
    // The discovery files are removed when the run ends, and written again when it resumes.
    while started_at.elapsed() < timeout
        && let Ok(address) = RunAddress::of(&flags.run.address, flags.run.identity.as_deref())
    {
        match Observer::watch(&address.coordinator, &address.identity, RECONNECT_TIMEOUT).await {
            Ok(statuses) => return Ok(statuses),
            Err(ClientError::Ended(_)) => break,
            Err(_) => tokio::time::sleep(RECONNECT_INTERVAL).await,
        }
    }
    Err(cause).or_fail(Exit::Network, CONNECTION_LOST)
}

/// The state of the command.
struct Top {
    plan: Plan,
    record: Option<RunRecord>,
    output: Output,
    pace: Pace,
    started_at: Instant,
    /// When the last status was printed.
    printed_at: Option<Instant>,
}

enum Output {
    Screen(FullScreen),
    Text,
    Json,
}

impl Top {
    async fn follow(
        mut self,
        mut statuses: StatusStream,
        flags: &TopFlags,
        interrupts: &mut Interrupts,
    ) -> Outcome<()> {
        let mut last: Option<Status> = None;
        let mut disconnect: Option<ClientError> = None;
        loop {
            let receive = async {
                if let Some(cause) = disconnect.take() {
                    statuses = reconnect(flags, &self.plan, cause).await?;
                    // A study's server may have returned with another run.
                    self.plan = statuses.plan().clone();
                    self.record = record_of(flags, &self.plan);
                }
                Outcome::Ok(statuses.next().await)
            };
            let received = tokio::select! {
                received = receive => received?,
                quit = wait_for_quit(&mut self.output) => return quit,
                () = interrupts.next() => return Err(Failure::interrupted()),
            };
            // Returning an error drops `self`, which restores the terminal before the error is printed.
            let update = match received {
                Err(error) if can_roll_back(&self.plan, last.as_ref()) && !flags.once => {
                    disconnect = Some(error);
                    continue;
                }
                received => received.or_fail(Exit::Network, CONNECTION_LOST)?,
            };
            match update {
                StatusEvent::Status(status) => {
                    if last.as_ref().is_some_and(|l| l.checkpoints.lineage != status.checkpoints.lineage) {
                        self.pace = Pace::default();
                    }
                    self.pace.add(self.started_at.elapsed().as_secs_f64(), &status);
                    self.record.take_if(|record| record.refresh().is_err());
                    if flags.once {
                        return self.print(&status);
                    }
                    self.show(&status)?;
                    last = Some(*status);
                }
                StatusEvent::Stopped(stop) => return self.finish(last, stop),
            }
        }
    }

    fn show(&mut self, status: &Status) -> Outcome<()> {
        if let Output::Screen(screen) = &self.output {
            let size = terminal::size().unwrap_or(Size { width: 80, height: 24 });
            screen.draw(&render(status, (&self.plan, self.record.as_ref()), &self.pace, size));
        } else if self.printed_at.is_none_or(|at| at.elapsed() >= PRINT_INTERVAL) {
            self.print(status)?;
        }
        Ok(())
    }

    /// Prints the full status, without a limit on the number of lines.
    fn print(&mut self, status: &Status) -> Outcome<()> {
        let separator = if self.printed_at.replace(Instant::now()).is_some() { "\n" } else { "" };
        if let Output::Json = self.output {
            return windlass_process::print(&format!("{}\n", json::line(status, &self.plan)?));
        }
        let width = terminal::size().map_or(DEFAULT_WIDTH, |size| size.width);
        let lines =
            render(status, (&self.plan, self.record.as_ref()), &self.pace, Size { width, height: 10_000 });
        windlass_process::print(&format!("{separator}{}", terminal::to_text(&lines, terminal::use_color())))
    }

    /// Prints the last status to the normal screen, where it stays visible, and reports how the run ended.
    fn finish(mut self, last: Option<Status>, stop: StopReason) -> Outcome<()> {
        if let Output::Screen(_) = self.output {
            self.output = Output::Text;
        }
        if let Some(last) = last {
            self.print(&final_status(last, &stop))?;
        }
        let name = &self.plan.name;
        match stop {
            StopReason::Completed if matches!(self.output, Output::Json) => Ok(()),
            StopReason::Completed => windlass_process::print(&format!("run {name} completed\n")),
            StopReason::Failed { reason, .. } => {
                Err(Failure::new(Exit::Run, format!("run {name} failed: {reason}")))
            }
        }
    }
}

/// The last status, updated with the run's outcome. A run may end before it sends a status with that outcome.
fn final_status(mut status: Status, stop: &StopReason) -> Status {
    (status.phase, status.waiting) = match stop {
        StopReason::Completed => (Phase::Done, String::new()),
        StopReason::Failed { reason, .. } => (Phase::Failed, reason.clone()),
    };
    status.blocked.clear();
    status.advice.clear();
    status
}

/// Waits for `q` or Ctrl-C and returns the command's result. Never resolves if there is no keyboard.
async fn wait_for_quit(output: &mut Output) -> Outcome<()> {
    let Output::Screen(screen) = output else { return std::future::pending().await };
    loop {
        match screen.next_key().await {
            b'q' | b'Q' => return Ok(()),
            CTRL_C => return Err(Failure::interrupted()),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests;
