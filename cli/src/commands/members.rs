//! Implements `windlass invite`, `windlass sites` and `windlass revoke`.

use windlass_process::{Failure, Outcome, print, shell};
use windlass_runs::run_dir::{PLAN_FILE, read_plan};
use windlass_study::{Action, Invitee, Kind, StudyDirectory, now_s, run_directory, short_fingerprint};

use crate::args::{InviteFlags, RevokeFlags, SitesFlags};
use crate::launcher::study::failure;
use crate::ui::format::{table, timestamp};

/// Runs `windlass invite`.
pub(super) fn invite(flags: &InviteFlags) -> Outcome<()> {
    let study = StudyDirectory::open(&flags.study).map_err(failure)?;
    let kind = match (flags.viewer, flags.combiner) {
        (true, _) => Kind::Viewer,
        (_, true) => Kind::Combiner,
        _ => Kind::Site,
    };
    let run = run_directory(&flags.study, study.roster().map_err(failure)?.current_run());
    let obstacle = read_plan(&run.join(PLAN_FILE)).ok().and_then(|plan| plan.combiner_obstacle());
    if let (Kind::Combiner, Some(setting)) = (kind, obstacle) {
        return Err(Failure::usage(format!("a study with `{setting}` cannot have combiners"))
            .with_hint("only a mean that is weighted by examples can be computed in two tiers"));
    }
    let files =
        study.invite(&flags.names, kind, flags.out.as_deref().unwrap_or("".as_ref())).map_err(failure)?;
    let lines: String = files.iter().map(|file| format!("wrote {}\n", shell::path(file))).collect();
    print(&format!("{lines}Send each file to its {kind} over a channel that you trust.\n"))
}

/// Runs `windlass revoke`.
pub(super) fn revoke(flags: &RevokeFlags) -> Outcome<()> {
    StudyDirectory::open(&flags.study).and_then(|study| study.revoke(&flags.names)).map_err(failure)?;
    print(&format!("revoked {}\n", flags.names.join(", ")))
}

/// Runs `windlass sites`.
pub(super) fn list(flags: &SitesFlags) -> Outcome<()> {
    let study = StudyDirectory::open(&flags.study).map_err(failure)?;
    if flags.history {
        let time = |at: u64| timestamp(at.saturating_mul(1_000_000));
        let row = |Action { at, who, what }| [at.map_or("-".into(), time), who, what];
        let rows = study.history().map_err(failure)?.into_iter().map(row);
        return print(&table(["time", "who", "what"], 3, rows));
    }
    let roster = study.roster().map_err(failure)?;
    let rows = roster.invitees().iter().map(|invitee| row(invitee, roster.current_run()));
    print(&table(["name", "role", "state", "key", "expires"], 5, rows))
}

fn row(invitee: &Invitee, current_run: &str) -> [String; 5] {
    let enrollment = invitee.enrollment.as_ref();
    let role = match enrollment {
        Some(enrollment) if enrollment.validates_only => "validator".to_owned(),
        _ => invitee.kind.to_string(),
    };
    let state = match enrollment {
        _ if invitee.is_revoked => "revoked",
        _ if invitee.expires() <= now_s() => "expired",
        Some(_) if invitee.delivered.iter().any(|(run, _)| run == current_run) => "complete",
        Some(_) => "enrolled",
        None => "invited",
    };
    let key = enrollment.map_or("-", |enrollment| short_fingerprint(&enrollment.key));
    let expires =
        if invitee.is_revoked { "-".into() } else { timestamp(invitee.expires().saturating_mul(1_000_000)) };
    [invitee.name.clone(), role, state.into(), key.into(), expires]
}
