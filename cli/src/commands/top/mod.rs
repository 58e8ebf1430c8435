//! Shows a run live: its workers, its shards, which process waits for which, and what to do.

mod json;
mod screen;
mod table;
mod terminal;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use windlass_common::exit::Exit;
use windlass_common::plan::{Every, Plan};
use windlass_common::wire::{Phase, Status, Stop};
use windlass_worker::client::ClientError;
use windlass_worker::observer::{Observer, Seen, StatusStream};

use crate::args::TopFlags;
use crate::error::{Failure, OrExit, Outcome, interrupted};
use crate::launcher::signals::Interrupts;
use crate::run_dir::discovery::RunAddress;
use crate::ui::pace::Pace;
use screen::{Size, screen};
use terminal::Terminal;

/// Time between two statuses where there is no live screen.
const PRINT_EVERY: Duration = Duration::from_secs(1);
/// Characters in a line where there is no terminal.
const WIDTH: usize = 110;
const CTRL_C: u8 = 3;

/// Time between two attempts to connect to a run that is about to go on from a checkpoint, and the time each
/// may take.
const AGAIN_EVERY: Duration = Duration::from_millis(200);
const AGAIN: Duration = Duration::from_secs(5);

/// Shows a run until it ends, or once. A run with checkpoints is looked for again when its coordinator is
/// gone.
///
/// # Errors
/// If the run cannot be reached or is lost; if it fails; or if interrupted, which leaves the run alone.
pub(crate) async fn run(flags: TopFlags) -> Outcome<()> {
    let mut interrupts = Interrupts::listen()?;
    let view = RunAddress::of(&flags.run.address, flags.run.identity.as_deref())?;
    let within = Duration::from_secs(flags.connect_deadline);
    let connected = tokio::select! {
        connected = Observer::watch(&view.coordinator, &view.identity, within) => connected,
        () = interrupts.next() => return Err(interrupted()),
    };
    let statuses =
        connected.or_fail(Exit::Network, format!("the run {} cannot be seen", flags.run.address))?;
    let plan = statuses.plan().clone();
    let is_live = std::io::stdout().is_terminal() && !flags.once && !flags.json;
    let medium = match flags.json {
        true => Medium::Json,
        false if is_live => Medium::Live(Terminal::take()),
        false => Medium::Text,
    };
    let top = Top { plan, medium, pace: Pace::default(), began: Instant::now(), printed: None };
    top.show(statuses, &flags, &mut interrupts).await
}

/// Connects again to a run that was lost, for as long as the run may wait for its servers.
async fn seen_again(flags: &TopFlags, plan: &Plan, lost: ClientError) -> Outcome<StatusStream> {
    let within = plan.cluster.join_deadline_s.max(flags.connect_deadline);
    let deadline = Instant::now() + Duration::from_secs(within);
    // The files that lead to the run are removed when it ends. A resumed run writes them anew.
    while let (true, Ok(view)) =
        (Instant::now() < deadline, RunAddress::of(&flags.run.address, flags.run.identity.as_deref()))
    {
        match Observer::watch(&view.coordinator, &view.identity, AGAIN).await {
            Ok(statuses) => return Ok(statuses),
            Err(ClientError::Ended(_)) => break,
            Err(_) => tokio::time::sleep(AGAIN_EVERY).await,
        }
    }
    Err(lost).or_fail(Exit::Network, "the run can no longer be seen")
}

/// Whether the run goes on from a checkpoint when a server is lost.
fn goes_back(plan: &Plan, last: Option<&Status>) -> bool {
    let has_one = last.is_some_and(|status| status.checkpoints.newest.is_some());
    plan.checkpoints.every != Every::Never || has_one
}

/// A run, and the way it is shown.
struct Top {
    plan: Plan,
    medium: Medium,
    pace: Pace,
    began: Instant,
    /// When the last status was printed.
    printed: Option<Instant>,
}

enum Medium {
    Live(Terminal),
    Text,
    Json,
}

impl Top {
    async fn show(
        mut self,
        mut statuses: StatusStream,
        flags: &TopFlags,
        interrupts: &mut Interrupts,
    ) -> Outcome<()> {
        let mut last: Option<Status> = None;
        let mut lost: Option<ClientError> = None;
        loop {
            let seeing = async {
                if let Some(lost) = lost.take() {
                    statuses = seen_again(flags, &self.plan, lost).await?;
                }
                Ok(statuses.next().await)
            };
            let seen = tokio::select! {
                seen = seeing => seen?,
                key = key_of(&mut self.medium) => match key {
                    b'q' | b'Q' => return Ok(()),
                    CTRL_C => return Err(interrupted()),
                    _ => continue,
                },
                () = interrupts.next() => return Err(interrupted()),
            };
            // Returning an error drops `self`, which restores the terminal before the error is printed.
            let seen = match seen {
                Err(error) if goes_back(&self.plan, last.as_ref()) && !flags.once => {
                    lost = Some(error);
                    continue;
                }
                seen => seen.or_fail(Exit::Network, "the run can no longer be seen")?,
            };
            match seen {
                Seen::Status(status) => {
                    if last.as_ref().is_some_and(|l| l.checkpoints.lineage != status.checkpoints.lineage) {
                        self.pace = Pace::default();
                    }
                    if status.phase == Phase::Training {
                        self.pace.add(self.began.elapsed().as_secs_f64(), &status);
                    }
                    if flags.once {
                        return self.print(&status);
                    }
                    self.status(&status)?;
                    last = Some(*status);
                }
                Seen::Stopped(stop) => return self.stopped(last, stop),
            }
        }
    }

    fn status(&mut self, status: &Status) -> Outcome<()> {
        if let Medium::Live(terminal) = &self.medium {
            let size = terminal::size().unwrap_or(Size { width: 80, height: 24 });
            terminal.draw(&screen(status, &self.plan, &self.pace, size));
            return Ok(());
        }
        if self.printed.is_none_or(|printed| printed.elapsed() >= PRINT_EVERY) {
            if self.printed.is_some() && matches!(self.medium, Medium::Text) {
                crate::ui::print("\n")?;
            }
            self.printed = Some(Instant::now());
            return self.print(status);
        }
        Ok(())
    }

    /// Prints the whole status, in as many lines as it takes.
    fn print(&self, status: &Status) -> Outcome<()> {
        if let Medium::Json = self.medium {
            return crate::ui::print(&format!("{}\n", json::line(status, &self.plan)?));
        }
        let width = terminal::size().map_or(WIDTH, |size| size.width);
        let lines = screen(status, &self.plan, &self.pace, Size { width, height: 10_000 });
        crate::ui::print(&terminal::text(&lines, terminal::has_colour()))
    }

    /// Leaves the last screen where it can be read, and says how the run ended.
    fn stopped(mut self, last: Option<Status>, stop: Stop) -> Outcome<()> {
        if let Medium::Live(_) = self.medium {
            self.medium = Medium::Text;
        }
        if let Some(last) = last {
            if self.printed.is_some() && matches!(self.medium, Medium::Text) {
                crate::ui::print("\n")?;
            }
            self.print(&ended(last, &stop))?;
        }
        let name = &self.plan.name;
        match stop {
            Stop::Completed if matches!(self.medium, Medium::Json) => Ok(()),
            Stop::Completed => crate::ui::print(&format!("the run {name} is complete\n")),
            Stop::Failed { reason, .. } => {
                Err(Failure::new(Exit::Run, format!("the run {name} could not go on: {reason}")))
            }
        }
    }
}

/// The last status with the end of the run, which may have come before a status could say so.
fn ended(mut status: Status, stop: &Stop) -> Status {
    (status.phase, status.waiting) = match stop {
        Stop::Completed => (Phase::Done, String::new()),
        Stop::Failed { reason, .. } => (Phase::Failed, reason.clone()),
    };
    status.blocked.clear();
    status.advice.clear();
    status
}

/// Waits for the next key, for ever where there is no keyboard.
async fn key_of(medium: &mut Medium) -> u8 {
    match medium {
        Medium::Live(terminal) => terminal.key().await,
        Medium::Text | Medium::Json => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests;
