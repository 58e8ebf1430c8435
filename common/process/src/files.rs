//! Lets a process open as many files as the system allows, and says what to do if these are too few.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit of open files to the highest that this process may set itself. Most systems begin with
/// 1,024, and `windlass train` has five files for each process that it starts. Processes that are started
/// later inherit the limit.
pub fn allow_open_files() {
    let limit = getrlimit(Resource::Nofile);
    // If the system refuses, the limit stays as it is.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

/// A hint if the error is that too many files are open.
pub(crate) fn open_files_hint(error: &anyhow::Error) -> Option<String> {
    let is_it = |cause: &std::io::Error| Errno::from_io_error(cause) == Some(Errno::MFILE);
    match getrlimit(Resource::Nofile).maximum {
        Some(most) if error.chain().filter_map(|cause| cause.downcast_ref()).any(is_it) => Some(format!(
            "a process may have {most} open files here; ask an administrator to raise the limit (`nofile` in \
             /etc/security/limits.conf, `LimitNOFILE=` of a systemd unit, `--ulimit nofile=` of a container)"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn who_has_too_many_files_open_learns_what_to_do() {
        allow_open_files();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
        let failed = |errno: Errno| {
            let result: Result<(), std::io::Error> = Err(errno.into());
            open_files_hint(&result.context("could not start worker 200").unwrap_err())
        };
        assert!(failed(Errno::MFILE).unwrap().contains(&format!("may have {} open files", maximum.unwrap())));
        assert_eq!(failed(Errno::NOENT), None);
    }
}
