//! Declares the flags that run a command on other hosts.

use std::path::PathBuf;
use std::str::FromStr;

use clap::{ArgGroup, Args};
use windlass_common::plan::WORKERS_MAX;

/// The flags of `train` and `compare` that name hosts.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Hosts", group = ArgGroup::new("some_hosts").args(["hosts", "hostfile"]))]
pub struct HostFlags {
    /// Run on these hosts through SSH, such as vm0,user@vm1:2
    ///
    /// Each host has the form `[USER@]HOST[:SLOTS]`, where a slot is one worker. --workers N takes the first
    /// N slots. By default, all slots are used. The run's inputs are copied to the hosts. For a script, the
    /// working directory is copied too, except for keys and files that only their owner can access. The
    /// results are copied back.
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub hosts: Vec<HostSpec>,
    /// Read the hosts from a file with one `HOST [slots=N] [address=ADDRESS]` per line
    #[arg(long, value_name = "FILE")]
    pub(crate) hostfile: Option<PathBuf>,
    /// Shell command that runs first on each host, such as 'source venv/bin/activate'
    #[arg(long, value_name = "COMMAND", requires = "some_hosts")]
    pub(crate) remote_setup: Option<String>,
    /// Run in this directory of each host, and copy nothing to it
    #[arg(long, value_name = "DIR", requires = "some_hosts")]
    pub(crate) remote_dir: Option<PathBuf>,
    /// Set a variable on the hosts, by default to its value here; can be repeated
    #[arg(long, value_name = "NAME[=VALUE]", requires = "some_hosts")]
    pub env: Vec<String>,
    /// Wheel of this build for hosts with another platform; can be repeated
    ///
    /// If a host lacks this build of Windlass, the build is copied to the host once. By default, the copy is
    /// made from the local installation.
    #[arg(long, value_name = "FILE", requires = "some_hosts")]
    pub(crate) remote_wheel: Vec<PathBuf>,
    /// The most megabytes of the working directory to copy to the hosts
    #[arg(
        long,
        value_name = "MB",
        default_value_t = 100,
        requires = "some_hosts",
        conflicts_with = "remote_dir"
    )]
    pub(crate) copy_limit: u64,
    /// Keep the job running if this command ends or goes offline
    ///
    /// When you repeat the command, it attaches to the job again, shows the output and fetches the results.
    #[arg(long, requires = "some_hosts")]
    pub detach: bool,
    /// Stop the job that this command has started with --detach, and fetch its results
    #[arg(long, requires = "some_hosts")]
    pub stop: bool,
}

impl HostFlags {
    /// The names of all these flags.
    pub const NAMES: [&str; 9] = [
        "hosts",
        "hostfile",
        "remote-setup",
        "remote-dir",
        "env",
        "remote-wheel",
        "copy-limit",
        "detach",
        "stop",
    ];

    pub fn are_given(&self) -> bool {
        !self.hosts.is_empty() || self.hostfile.is_some()
    }
}

/// One host of `--hosts` or `--hostfile`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostSpec {
    /// The destination that `ssh` gets.
    pub name: String,
    pub slots: u32,
    /// The address at which the other hosts reach this one.
    pub address: Option<String>,
}

impl HostSpec {
    /// Parses a line of a hostfile, without its comment.
    pub(crate) fn of_line(line: &str) -> Result<Self, String> {
        let mut words = line.split_whitespace();
        let mut host: Self = words.next().unwrap_or_default().parse()?;
        for word in words {
            match word.split_once('=') {
                Some(("slots", count)) => host.slots = slots(count)?,
                Some(("address", address)) if !address.is_empty() => host.address = Some(address.to_owned()),
                _ => return Err(format!("expected slots=N or address=ADDRESS, but found {word:?}")),
            }
        }
        Ok(host)
    }
}

impl FromStr for HostSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, slots) = match text.trim().rsplit_once(':') {
            Some((name, count)) if !name.contains(':') || name.ends_with(']') => (name, slots(count)?),
            _ => (text.trim(), 1),
        };
        let name = name.replace(['[', ']'], "");
        // ssh would take a leading dash for an option.
        let is_valid = |part: &str| !part.is_empty() && !part.starts_with(['-', '.']);
        if !name.split('@').all(is_valid)
            || !name.chars().all(|c| c.is_alphanumeric() || "@.-_:%+".contains(c))
        {
            return Err(format!("{text:?} is not a host; hint: use [USER@]HOST[:SLOTS]"));
        }
        Ok(Self { name, slots, address: None })
    }
}

fn slots(text: &str) -> Result<u32, String> {
    text.parse().ok().filter(|count| (1..=WORKERS_MAX).contains(count)).ok_or_else(|| {
        format!("expected 1 to {WORKERS_MAX} slots, but found {text:?}; hint: set a port in ~/.ssh/config")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_have_slots_and_cannot_be_options_of_ssh() {
        for (line, name, slots) in [
            ("vm0", "vm0", 1),
            ("me@vm1:4", "me@vm1", 4),
            ("fd00::7", "fd00::7", 1),
            ("[fd00::7]:2", "fd00::7", 2),
            ("a\tslots=8", "a", 8),
        ] {
            assert_eq!(HostSpec::of_line(line), Ok(HostSpec { name: name.into(), slots, address: None }));
        }
        for line in ["", "-F", "me@-x", "..", "a:0", "a:2222", "a;b", "a gpus=2", "a address="] {
            assert!(HostSpec::of_line(line).is_err(), "{line}");
        }
    }
}
