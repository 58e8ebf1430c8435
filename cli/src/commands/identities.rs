//! Implements `windlass identities`, which creates TLS identities for manually started processes.

use std::path::Path;
use std::{fs, io};

use windlass_common::exit::Exit;
use windlass_process::{Failure, OrExit, Outcome};
use windlass_transport::{Role, RunAuthority};

use crate::args::IdentitiesFlags;
use crate::launcher::identities::{file, make_private, roles};
use crate::ui::format::pluralize;

/// Writes one identity file for each server and worker, and one for observers.
///
/// # Errors
/// If a file already exists, which is checked before any is written, or if a file cannot be written.
pub(crate) fn run(flags: &IdentitiesFlags) -> Outcome<()> {
    let all = || roles(flags.servers, flags.workers).chain([Role::Observer]);
    if let Some(existing) =
        all().map(|role| file(&flags.out, role)).find(|file| file.symlink_metadata().is_ok())
    {
        return Err(Failure::usage(format!("{} already exists", existing.display()))
            .with_hint("choose another directory with `--out`"));
    }
    make_private(&flags.out)?;
    let authority = RunAuthority::new(&flags.name).or_fail(Exit::Usage, "invalid `--name`")?;
    let out = flags.out.display();
    for role in all() {
        let path = file(&flags.out, role);
        authority.issue(role).and_then(|identity| identity.save(&path)).or_exit(Exit::System)?;
        sync(&path).or_fail(Exit::System, format!("could not write {}", path.display()))?;
    }
    sync(&flags.out).or_fail(Exit::System, format!("could not write to {out}"))?;
    windlass_process::print(&format!(
        "Wrote {} identities to {out}, for {}, {} and an observer.\n\
         The files contain private keys. Give each process only its own file. The signing key is not saved, so you \
         cannot add identities later.\n",
        all().count(),
        pluralize(flags.servers, "server"),
        pluralize(flags.workers, "worker")
    ))
}

/// Flushes a file or directory to disk.
fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use windlass_transport::Identity;

    use super::*;

    #[test]
    fn identity_files_are_private_and_never_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let out = directory.path().join("ids");
        let flags = IdentitiesFlags { out: out.clone(), servers: 1, workers: 2, name: "r".into() };
        run(&flags).unwrap();
        for name in ["server-0", "worker-0", "worker-1", "observer"] {
            let file = out.join(format!("{name}.pem"));
            assert_eq!(Identity::load(&file).unwrap().role().to_string(), name);
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
        let failure = run(&flags).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message().contains("server-0.pem already exists"));
    }
}
