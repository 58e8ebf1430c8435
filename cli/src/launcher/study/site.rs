//! Takes a site through the runs of its study.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use tokio::task::block_in_place;
use tokio::time::timeout;
use windlass_common::exit::Exit;
use windlass_common::plan::{CUSTOM_MODEL, Mode, Plan};
use windlass_common::wire::{RunResult, RunState, SiteActivity};
use windlass_process::warning_names::with_name;
use windlass_process::{Failure, Outcome, remark};
use windlass_runs::run_dir::received::stored_result;
use windlass_study::{DEFAULT_RUN, Invitation, Member, run_directory};
use windlass_worker::client::ClientError;

use super::delivery::{enter_run, enter_run_unless_done, receive, wait_for_next_run};
use super::setup::send_calls;
use super::site_data::{load_held_out, load_moments, save_local_plan};
use super::trainer::Trainer;
use super::{failure, feature_scale, late_validation, local_tensors, print_result};
use crate::args::SiteFlags;
use crate::launcher::signals::Interrupts;

/// How long the process gets to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long after the process has failed the server may take to reveal that the study had ended, or why it was denied.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the server is kept waiting for a process that has missed the end of training to find that out.
const LINGER: Duration = Duration::from_secs(60);

/// Takes part in the current run until this site has its result, or in every run with `--all-runs`.
pub(crate) async fn run(
    invitation: Invitation,
    directory: &Path,
    flags: &SiteFlags,
    interrupts: &mut Interrupts,
) -> Outcome<()> {
    let (name, study) = (invitation.name.clone(), invitation.study.clone());
    let mut member =
        Member::open(invitation, directory, (flags.via, flags.validate_only), remark).map_err(failure)?;
    remark(&format!("{name} takes part in {study} with the key {}", member.fingerprint()));
    let mut trainer = None;
    let result = tokio::select! {
        result = take_part_in_runs(&mut member, directory, flags, &mut trainer) => result,
        () = interrupts.next() => Err(Failure::interrupted().with_hint("repeat the command to rejoin the study")),
    };
    if let Some(mut trainer) = trainer {
        trainer.children.terminate(GRACE_PERIOD, interrupts.next()).await;
    }
    member.disconnect().await;
    result
}

async fn take_part_in_runs(
    member: &mut Member,
    root: &Path,
    flags: &SiteFlags,
    slot: &mut Option<Trainer>,
) -> Outcome<()> {
    let announce_result = |member: &Member| {
        let directory = run_directory(root, &member.state().run);
        print_result(&member.state().run, &directory, stored_result(&directory).as_ref())
    };
    if !flags.all_runs {
        if let Some(plan) = enter_run_unless_done(member).await? {
            take_part(member, &plan, root, flags, slot).await?;
        } else if flags.validate_only {
            late_validation::check_receipt(&member.run_directory())?;
        }
        return announce_result(member);
    }
    loop {
        let plan = enter_run(member).await?;
        match take_part(member, &plan, root, flags, slot).await {
            Ok(()) => announce_result(member)?,
            // The next run may work. If the server has rejected this site, waiting for it fails too.
            Err(failure) => {
                let warning =
                    format!("warning: this site has left the run {}: {failure}", member.state().run);
                remark(&with_name(&warning, "[absent-worker]"));
            }
        }
        if let Some(trainer) = slot {
            trainer.children.terminate(GRACE_PERIOD, std::future::pending()).await;
        }
        *slot = None;
        remark("waiting for the next run; Ctrl-C stops this site");
        wait_for_next_run(member, stored_result(&member.run_directory())).await?;
    }
}

/// Takes part in the run that the member has entered.
async fn take_part(
    member: &mut Member,
    plan: &Plan,
    root: &Path,
    flags: &SiteFlags,
    slot: &mut Option<Trainer>,
) -> Outcome<()> {
    let RunState { run, result, .. } = member.state();
    let directory = run_directory(root, run);
    if run != DEFAULT_RUN {
        remark(&format!("joining the run {run}"));
    }
    if flags.secure_aggregation && !plan.aggregator.secure {
        return Err(Failure::of(Exit::Usage, ClientError::Unmasked));
    }
    check_workload(plan, flags)?;
    // Without rounds, there is only the result to validate.
    if result.is_some() || (flags.validate_only && !matches!(plan.mode, Mode::Fedavg(_))) {
        let result = receive(member, |_| SiteActivity::default()).await?;
        if flags.validate_only && member.state().has_validated {
            remark("the server already has this site's validation of the run's models");
        }
        return conclude(member, &result, flags, slot).await;
    }
    if let Some(data) = &flags.data {
        // The worker would report a problem only once the other sites are ready.
        block_in_place(|| load_held_out(plan, data, flags, !flags.validate_only))?;
        if plan.aggregator.secure && plan.data.schema.to_be_pooled {
            let own = block_in_place(|| load_moments(plan, data, flags))?;
            feature_scale::send_masked(member, plan, &own).await?;
        }
    }
    let trainer = slot.insert(Trainer::new(member, plan, root, flags)?);
    let setup = trainer.setup();
    let is_script = flags.data.is_none();
    let is_training = Cell::new(true);
    let mut training = Box::pin(async {
        let trained = trainer.run().await;
        is_training.set(false);
        trained
    });
    let activity = |state: &RunState| {
        local_tensors::prune(&directory, &state.best_rounds);
        SiteActivity { is_training: is_training.get(), ..SiteActivity::default() }
    };
    let mut receiving = Box::pin(async {
        send_calls(setup, plan, member, activity).await?;
        receive(member, activity).await
    });
    let (result, trained) = tokio::select! {
        received = &mut receiving => {
            let result = received?;
            (result, timeout(if is_script { LINGER } else { GRACE_PERIOD }, &mut training).await.ok())
        }
        trained = &mut training => match trained {
            Ok(()) => (receiving.as_mut().await?, Some(Ok(()))),
            Err(failure) => match timeout(VERDICT_TIMEOUT, &mut receiving).await {
                Ok(received) => (received?, Some(Err(failure))),
                Err(_) => return Err(failure),
            },
        },
    };
    drop(receiving);
    // The server need not wait for the rest of a script, unless a validation is still to come.
    let is_confirmed = !owes_validation(member, flags);
    if is_confirmed {
        confirm(member, &result, flags).await?;
    }
    match trained {
        Some(Err(failure)) if failure.exit == Exit::Input => return Err(failure),
        // The built-in worker has nothing left to do, but a script may still save or evaluate its model.
        _ if !is_script => {}
        Some(trained) => trained?,
        None => training.as_mut().await?,
    }
    drop(training);
    match is_confirmed {
        true => local_tensors::settle(&directory, &result, member.state()),
        false => conclude(member, &result, flags, slot).await,
    }
}

/// Ends a run whose models have arrived, while no script is running.
async fn conclude(
    member: &mut Member,
    result: &RunResult,
    flags: &SiteFlags,
    slot: &mut Option<Trainer>,
) -> Outcome<()> {
    if owes_validation(member, flags) {
        late_validation::validate(member, result, flags, slot).await?;
    }
    local_tensors::settle(&member.run_directory(), result, member.state())?;
    confirm(member, result, flags).await
}

fn owes_validation(member: &Member, flags: &SiteFlags) -> bool {
    flags.validate_only && !member.state().has_validated
}

async fn confirm(member: &mut Member, result: &RunResult, flags: &SiteFlags) -> Outcome<()> {
    late_validation::save_receipt(member, result)?;
    member.confirm(result).await;
    block_in_place(|| save_local_plan(&member.run_directory(), flags, member.state().is_trainer))
}

fn check_workload(plan: &Plan, flags: &SiteFlags) -> Outcome<()> {
    match (plan.model.name == CUSTOM_MODEL, flags.command.is_empty()) {
        (true, true) => Err(Failure::usage("this study trains the model of a script")
            .with_hint("replace `--data` with the script's command, such as `-- python train.py`")),
        (false, false) => {
            Err(Failure::usage(format!("this study trains the built-in model {:?}", plan.model.name))
                .with_hint("replace the script with `--data` and this site's CSV file"))
        }
        _ => Ok(()),
    }
}
