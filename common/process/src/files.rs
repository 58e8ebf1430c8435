//! Raises the process's open file limit, and provides a hint if that limit is still too low.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// `OPEN_MAX` of macOS, which reports no hard limit but rejects an unlimited soft limit (setrlimit(2)).
const OPEN_MAX: u64 = 10_240;

/// Raises the soft limit on open files to the hard limit. Most systems default to 1,024, and `windlass train`
/// holds five file descriptors for each process that it starts. Child processes started afterward inherit the
/// limit.
pub fn raise_open_files_limit() {
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.unwrap_or(OPEN_MAX);
    if limit.current.is_some_and(|current| current < wanted) {
        // If the call fails, continue with the current limit.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit });
    }
}

/// Returns a hint if `error` was caused by too many open files.
pub(crate) fn open_files_hint(error: &anyhow::Error) -> Option<String> {
    let is_emfile = |cause: &std::io::Error| Errno::from_io_error(cause) == Some(Errno::MFILE);
    match getrlimit(Resource::Nofile).current {
        Some(limit) if error.chain().filter_map(|cause| cause.downcast_ref()).any(is_emfile) => {
            Some(format!(
                "a process may have {limit} open files here; ask an administrator to raise the limit (`nofile` in \
             /etc/security/limits.conf, `LimitNOFILE=` of a systemd unit, `--ulimit nofile=` of a container)"
            ))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use anyhow::Context;

    use super::*;

    #[test]
    fn too_many_open_files_error_gets_a_hint() {
        raise_open_files_limit();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert!(current.unwrap() >= maximum.unwrap_or(OPEN_MAX));
        let failed = |errno: Errno| {
            let result: Result<(), std::io::Error> = Err(errno.into());
            open_files_hint(&result.context("could not start worker 200").unwrap_err())
        };
        assert!(failed(Errno::MFILE).unwrap().contains(&format!("may have {} open files", current.unwrap())));
        assert_eq!(failed(Errno::NOENT), None);
    }
}
