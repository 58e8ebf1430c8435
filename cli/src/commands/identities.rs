//! Creates identities for processes that are started by hand.

use std::path::Path;
use std::{fs, io};

use windlass_common::exit::Exit;
use windlass_transport::{Role, RunAuthority};

use crate::args::IdentitiesFlags;
use crate::error::{Failure, OrExit, Outcome};
use crate::launcher::identities::{file, make_private, roles};

/// Runs `windlass identities`, which makes identities for processes that are started by hand.
///
/// # Errors
/// If one of the files exists already, which is checked before any is written, or if one cannot be written.
pub(crate) fn run(flags: &IdentitiesFlags) -> Outcome<()> {
    let all = || roles(flags.servers, flags.workers).chain([Role::Observer]);
    if let Some(there) = all().map(|role| file(&flags.out, role)).find(|file| file.symlink_metadata().is_ok())
    {
        let sentence =
            format!("{} is there already, and is not replaced; choose another --out", there.display());
        return Err(Failure::usage(sentence));
    }
    make_private(&flags.out)?;
    let authority = RunAuthority::new(&flags.name).or_fail(Exit::Usage, "--name")?;
    let out = flags.out.display();
    for role in all() {
        let path = file(&flags.out, role);
        authority.issue(role).and_then(|identity| identity.save(&path)).or_exit(Exit::System)?;
        sync(&path).or_fail(Exit::System, format!("could not write {}", path.display()))?;
    }
    sync(&flags.out).or_fail(Exit::System, format!("could not write to {out}"))?;
    crate::ui::print(&format!(
        "{} identities in {out}: server-0 to server-{}, worker-0 to worker-{}, observer.\n\
         They hold private keys. Give each process its own file and no other; no further ones can be made that fit.\n",
        all().count(),
        flags.servers - 1,
        flags.workers - 1
    ))
}

/// Syncs a file or folder, so that it survives a power failure.
fn sync(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use windlass_transport::Identity;

    use super::*;

    #[test]
    fn identities_are_for_their_owner_and_never_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let out = folder.path().join("ids");
        let flags = IdentitiesFlags { out: out.clone(), servers: 1, workers: 2, name: "r".into() };
        run(&flags).unwrap();
        for name in ["server-0", "worker-0", "worker-1", "observer"] {
            let file = out.join(format!("{name}.pem"));
            assert_eq!(Identity::load(&file).unwrap().role().to_string(), name);
            assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        }
        let failure = run(&flags).unwrap_err();
        assert_eq!(failure.exit, Exit::Usage);
        assert!(failure.message().contains("server-0.pem is there already"));
    }
}
