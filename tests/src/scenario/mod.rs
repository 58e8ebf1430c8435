//! Runs scenario files, which send events to a core and compare its formatted effects with the expected text.
//!
//! A file is a list of blocks separated by blank lines. Each block has comments, commands, a line of four
//! dashes, and the expected output.
//!
//! The command `run` creates a set of shards, and `coordinator` creates a coordinator. All later commands go
//! to that `Harness`, across any number of blocks, until the next `run` or `coordinator`.

mod command;
mod coordinator;
mod render;
mod shards;

use std::fmt::Write as _;
use std::path::Path;

use command::Command;

/// The environment variable that makes the tests overwrite the expected output in scenario files with the
/// actual output.
pub const UPDATE_ENV_VAR: &str = "UPDATE_SCENARIOS";

/// An adapter that runs scenario commands against a core.
trait Harness {
    /// Runs one command and returns its output lines.
    fn play(&mut self, command: &Command) -> Result<Vec<String>, String>;
}

/// Runs a scenario and returns its text, with the actual output in place of the expected output.
///
/// # Errors
/// Returns an error that identifies the first invalid line.
pub fn run_scenario(text: &str) -> Result<String, String> {
    let mut output = String::new();
    let mut harness: Option<Box<dyn Harness>> = None;
    let mut answers: Option<Vec<String>> = None;
    let mut is_in_expected_output = false;
    let flush = |answers: &mut Option<Vec<String>>, output: &mut String| {
        if let Some(lines) = answers.take() {
            output.push_str("----\n");
            lines.iter().for_each(|line| output.extend([line.as_str(), "\n"]));
        }
    };
    for (number, line) in (1..).zip(text.lines()) {
        match line.trim() {
            "" => {
                flush(&mut answers, &mut output);
                output.push('\n');
                is_in_expected_output = false;
            }
            "----" => is_in_expected_output = true,
            _ if is_in_expected_output => {}
            comment if comment.starts_with('#') => output.extend([comment, "\n"]),
            line => {
                output.extend([line, "\n"]);
                let result = Command::parse(line).and_then(|command| run_command(&mut harness, &command));
                answers
                    .get_or_insert_default()
                    .extend(result.map_err(|e| format!("line {number}, {line:?}: {e}"))?);
            }
        }
    }
    flush(&mut answers, &mut output);
    Ok(output)
}

fn run_command(harness: &mut Option<Box<dyn Harness>>, command: &Command) -> Result<Vec<String>, String> {
    match command.name.as_str() {
        "run" => *harness = Some(Box::new(shards::ShardHarness::open(command)?)),
        "coordinator" => *harness = Some(Box::new(coordinator::CoordinatorHarness::open(command)?)),
        _ => {
            let lines = harness.as_mut().ok_or("a file begins with run or coordinator")?.play(command)?;
            command.check_all_used()?;
            return Ok(lines);
        }
    }
    command.check_all_used()?;
    Ok(Vec::new())
}

/// Runs a scenario file and checks its output, or rewrites the file if [`UPDATE_ENV_VAR`] is set.
///
/// # Errors
/// Returns a diff if the output does not match, or the reason why the file could not be run.
pub fn check(path: &Path) -> Result<(), String> {
    let name = path.display();
    let text = std::fs::read_to_string(path).map_err(|e| format!("{name}: {e}"))?;
    let output = run_scenario(&text).map_err(|e| format!("{name}: {e}"))?;
    if output == text {
        return Ok(());
    }
    if std::env::var_os(UPDATE_ENV_VAR).is_some() {
        return std::fs::write(path, output).map_err(|e| format!("{name}: {e}"));
    }
    Err(format!("{name} ({UPDATE_ENV_VAR}=1 rewrites it)\n{}", diff_lines(&text, &output)))
}

/// Returns a line diff of the two texts, with one line of context before each group of changes.
fn diff_lines(expected: &str, found: &str) -> String {
    let (a, b): (Vec<&str>, Vec<&str>) = (expected.lines().collect(), found.lines().collect());
    // lengths[i][j] is the length of the longest common subsequence of a[i..] and b[j..].
    let mut lengths = vec![vec![0_usize; b.len() + 1]; a.len() + 1];
    for i in (0..a.len()).rev() {
        for j in (0..b.len()).rev() {
            lengths[i][j] = if a[i] == b[j] {
                lengths[i + 1][j + 1] + 1
            } else {
                lengths[i + 1][j].max(lengths[i][j + 1])
            };
        }
    }
    let mut text = String::new();
    let (mut i, mut j, mut shown) = (0, 0, usize::MAX);
    while i < a.len() || j < b.len() {
        if i < a.len() && j < b.len() && a[i] == b[j] {
            (i, j) = (i + 1, j + 1);
            continue;
        }
        if shown != i && i > 0 {
            let _ = writeln!(text, "{:5} {}", i, a[i - 1]);
        }
        if j == b.len() || (i < a.len() && lengths[i + 1][j] >= lengths[i][j + 1]) {
            let _ = writeln!(text, "    - {}", a[i]);
            i += 1;
        } else {
            let _ = writeln!(text, "    + {}", b[j]);
            j += 1;
        }
        shown = i;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# one worker\nrun mode=async workers=1\njoin w0\n----\nadmitted w0 incarnation=1 next push=0 step=0\n";

    #[test]
    fn matching_scenario_is_unchanged() {
        assert_eq!(run_scenario(TEXT), Ok(TEXT.to_owned()));
        let unanswered = TEXT.split("----").next().unwrap();
        assert_eq!(run_scenario(unanswered), Ok(TEXT.to_owned()), "missing output must be filled in");
    }

    #[test]
    fn diff_shows_changed_lines() {
        let wrong = TEXT.replace("push=0", "push=7");
        let shown = diff_lines(&wrong, &run_scenario(&wrong).unwrap());
        assert!(shown.contains("- admitted w0 incarnation=1 next push=7"), "{shown}");
        assert!(shown.contains("+ admitted w0 incarnation=1 next push=0"), "{shown}");
        assert!(!shown.contains("# one worker"), "{shown}");
    }

    #[test]
    fn error_names_the_invalid_line() {
        let error = |text: &str| run_scenario(text).unwrap_err();
        assert!(error("join w0\n").contains("line 1"));
        assert!(error("run mode=async workers=1\ndance w0\n").contains("line 2, \"dance w0\""));
        assert!(error("run mode=async workers=1 speed=3\n").contains("speed"));
        assert!(error("run mode=async workers=one\n").contains("workers"));
    }
}
