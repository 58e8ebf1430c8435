//! Derives the tables of a study's sites and combiners from its status.

use windlass_common::wire::{Presence, SiteCounts, SiteKind, SiteStatus, Status, Validation, WorkerState};
use windlass_report::live::{LiveCombiner, LiveSite, LiveStudy, LiveValidation};

/// The study as its server sees it.
pub(super) fn study(name: &str, status: &Status) -> LiveStudy {
    let results =
        || status.sites.iter().filter(|of| !of.site.is_revoked).filter_map(|of| of.validation.as_ref());
    // The sites evaluate a model at different times, so some may still be at the previous one.
    let newest = results().map(|result| result.round).max().unwrap_or_default();
    let recent = || results().filter(|result| result.round + 1 >= newest);
    let mean =
        recent().map(|result| result.round).min().map(|round| live(&Validation::mean(round, recent())));
    let combiner = |name: &str, state: &str, SiteCounts { trainers, validators }| LiveCombiner {
        name: name.to_owned(),
        state: state.to_owned(),
        trainers,
        validators,
    };
    let below = status.sites.iter().filter(|of| of.site.kind == SiteKind::Combiner).map(|of| {
        let state = state(of, status);
        combiner(&of.site.name, state, if state == "online" { of.site.below } else { SiteCounts::default() })
    });
    let site = |of: &SiteStatus| LiveSite {
        name: of.site.name.clone(),
        worker: of.site.worker.0,
        role: match of.site.kind {
            SiteKind::Trainer => "trainer",
            SiteKind::Validator => "validator",
            SiteKind::Combiner => "combiner",
        },
        state: state(of, status),
        validation: of.validation.as_ref().map(live),
    };
    LiveStudy {
        round: status.shown_round(),
        rounds: Some(status.rounds_target).filter(|&rounds| rounds > 0),
        sites: status.sites.iter().map(site).collect(),
        combiners: [combiner(name, "this server", status.site_counts())].into_iter().chain(below).collect(),
        mean,
    }
}

/// The state of a site, as in [`LiveSite::state`].
pub(crate) fn state(of: &SiteStatus, status: &Status) -> &'static str {
    match status.workers.iter().find(|worker| worker.worker == of.site.worker).map(|worker| worker.state) {
        _ if of.site.is_revoked => "revoked",
        _ if status.is_out_of_epochs(of.site.worker) => "out of epochs",
        Some(WorkerState::Active) => "online",
        Some(WorkerState::Left) => "left",
        _ if of.site.presence == Presence::Invited => "invited",
        _ => "offline",
    }
}

fn live(validation: &Validation) -> LiveValidation {
    LiveValidation {
        round: validation.round,
        examples: validation.examples,
        metrics: validation.metrics.clone(),
    }
}
