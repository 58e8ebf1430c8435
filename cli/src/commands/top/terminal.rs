//! Switches the terminal to full-screen mode, and restores it on every exit path.

use std::io::{self, IsTerminal, Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use crossterm::style::{Print, Stylize};
use crossterm::terminal::{self, Clear, ClearType, EnterAlternateScreen, LeaveAlternateScreen};
use crossterm::{cursor, execute, queue};
use tokio::sync::mpsc;

use super::screen::Size;
use super::table::{Line, Severity};

/// Whether the terminal has to be restored. It is static because the panic hook restores the terminal too.
static IS_FULL_SCREEN: AtomicBool = AtomicBool::new(false);

/// A terminal in full-screen mode. Write errors are ignored, because a closed terminal is reported by SIGHUP.
pub(super) struct FullScreen {
    use_color: bool,
    /// `None` if standard input is not a terminal or has been closed.
    keys: Option<mpsc::Receiver<u8>>,
}

impl FullScreen {
    /// Enters the alternate screen. In raw mode Ctrl-C arrives as a key, and Ctrl-Z cannot suspend the program
    /// and leave the shell on this screen.
    pub(super) fn enter() -> Self {
        let is_raw = io::stdin().is_terminal() && terminal::enable_raw_mode().is_ok();
        IS_FULL_SCREEN.store(true, Ordering::SeqCst);
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore();
            default_hook(panic);
        }));
        let _ = execute!(io::stdout(), EnterAlternateScreen, cursor::Hide);
        Self { use_color: use_color(), keys: is_raw.then(read_keys) }
    }

    /// Waits for the next key. Never resolves if there is no keyboard.
    pub(super) async fn next_key(&mut self) -> u8 {
        if let Some(keys) = &mut self.keys {
            match keys.recv().await {
                Some(key) => return key,
                None => self.keys = None,
            }
        }
        std::future::pending().await
    }

    /// Replaces the contents of the screen.
    pub(super) fn draw(&self, lines: &[Line]) {
        // A single write avoids flicker.
        let mut frame = Vec::new();
        for (row, line) in (0..=u16::MAX).zip(lines) {
            // Clearing after a line that fills the row would erase its last character.
            let text = styled(line, self.use_color);
            let _ = queue!(frame, cursor::MoveTo(0, row), Clear(ClearType::UntilNewLine), Print(text));
        }
        if let Ok(below) = u16::try_from(lines.len())
            && size().is_none_or(|size| lines.len() < size.height)
        {
            let _ = queue!(frame, cursor::MoveTo(0, below), Clear(ClearType::FromCursorDown));
        }
        let mut stdout = io::stdout().lock();
        let _ = stdout.write_all(&frame).and_then(|()| stdout.flush());
    }
}

impl Drop for FullScreen {
    fn drop(&mut self) {
        restore();
    }
}

/// The size of the terminal; `None` if standard output is not a terminal.
pub(super) fn size() -> Option<Size> {
    let size = terminal::window_size().ok().filter(|_| io::stdout().is_terminal())?;
    (size.columns > 0 && size.rows > 0).then(|| Size { width: size.columns.into(), height: size.rows.into() })
}

/// Whether standard output is a terminal and NO_COLOR is unset.
pub(super) fn use_color() -> bool {
    io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty())
}

/// Joins lines for printing.
pub(super) fn to_text(lines: &[Line], use_color: bool) -> String {
    lines.iter().map(|line| styled(line, use_color) + "\n").collect()
}

fn styled(line: &Line, use_color: bool) -> String {
    let text = line.text.as_str();
    match line.severity {
        Severity::Warning if use_color => text.dark_yellow().to_string(),
        Severity::Error if use_color => text.dark_red().to_string(),
        _ => text.to_owned(),
    }
}

fn restore() {
    if IS_FULL_SCREEN.swap(false, Ordering::SeqCst) {
        let _ = execute!(io::stdout(), cursor::Show, LeaveAlternateScreen);
        let _ = terminal::disable_raw_mode();
    }
}

/// Forwards key presses from a thread, which blocks on standard input until the program exits.
fn read_keys() -> mpsc::Receiver<u8> {
    let (sender, keys) = mpsc::channel(16);
    std::thread::spawn(move || {
        for key in io::stdin().lock().bytes().map_while(Result::ok) {
            if sender.blocking_send(key).is_err() {
                break;
            }
        }
    });
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_warnings_and_errors_are_colored() {
        let lines = [Line::plain("a"), Line { text: "b".into(), severity: Severity::Error }];
        assert_eq!(to_text(&lines, false), "a\nb\n");
        assert!(to_text(&lines, true).starts_with("a\n\x1b["));
    }
}
