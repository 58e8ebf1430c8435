//! Builds the plan of a study, or of a combiner, from the flags of `windlass serve`.

use windlass_common::codec::Precision;
use windlass_common::exit::Exit;
use windlass_common::plan::{
    Aggregation, CUSTOM_MODEL, Cadence, Checkpoints, EVALUATE_NEVER, FeatureScale, Heterogeneity, Hosting,
    KEEP_ALL, Membership, Mode, Partition, Plan, ROUNDS_MAX, SITES_MAX, Sampler, Study,
};
use windlass_common::schedule::ScheduleShape;
use windlass_process::{Failure, OrExit, Outcome, remark};
use windlass_runs::ModeName;

use super::model_spec::ModelSpec;
use super::run_config::{RunConfig, Workload};
use super::{check_command, privacy};
use crate::args::{Given, SERVE_CHANGEABLE, SERVE_FIXED, SERVE_ROOT_ONLY, ServeFlags, is_listed};

/// Checks that every flag applies to a study, or to a combiner.
pub(crate) fn check_flags(flags: &ServeFlags, given: &Given) -> Outcome<()> {
    if !flags.source.training.command.is_empty() {
        return Err(Failure::usage("`windlass serve` runs no script").with_hint(
            "run `windlass describe --out FILE -- COMMAND`, and pass that file to `--init-from`",
        ));
    }
    check_command("serve", given)?;
    for flag in given.flags() {
        let is_of_root = is_listed(flag, SERVE_FIXED) || is_listed(flag, SERVE_ROOT_ONLY);
        if is_of_root && flags.upstream.is_some() {
            return Err(Failure::usage(format!("`--{flag}` cannot be used with `--upstream`"))
                .with_hint("a combiner takes this setting from its upstream server"));
        }
        if ["via", "all-runs"].contains(&flag) && flags.upstream.is_none() {
            return Err(Failure::usage(format!("`--{flag}` requires `--upstream`"))
                .with_hint("each site passes it to `windlass site`"));
        }
    }
    let required: &[&str] = match (&flags.upstream, &flags.source.plan) {
        (Some(_), _) => &["address", "sites"],
        (None, Some(_)) => &["address"],
        (None, None) => &["address", "sites", "rounds"],
    };
    match required.iter().find(|flag| !given.has(flag)) {
        Some(flag) => Err(Failure::usage(format!("a new study requires `--{flag}`"))
            .with_hint("to resume a study instead, pass its directory")),
        None => Ok(()),
    }
}

/// The plan of a new study. `script` is what `windlass describe` has found, unless the model is built in.
pub(crate) fn new_plan(
    name: &str,
    flags: &ServeFlags,
    given: &Given,
    script: Option<&ModelSpec>,
) -> Outcome<Plan> {
    let (mut source, mode) = (flags.source.clone(), flags.source.training.mode.name);
    if !matches!(mode, ModeName::Fedavg | ModeName::Fedbuff) {
        return Err(
            Failure::usage(format!("a study cannot use `--mode {mode}`")).with_hint("use fedavg or fedbuff")
        );
    }
    // The rest is planned as for one site, whose data is the sample.
    let settings = &mut source.training;
    (settings.cluster.workers, settings.cluster.servers) = (1, Some(1));
    (settings.federated.partition, settings.federated.quorum) = (Partition::Own, None);
    let privacy_flags = std::mem::take(&mut settings.privacy);
    settings.mode.buffer = settings.mode.buffer.or(flags.sites);
    let rule = std::mem::take(&mut settings.federated.aggregate.built_in);
    let given_here = given.filter(|flag| !is_listed(flag, SERVE_CHANGEABLE));
    let mut config = RunConfig::new(&source, given_here)?;
    config.has_sample = true;
    match script {
        Some(_) => config.workload = Workload::Script { command: Vec::new() },
        None => config.init_from.clone_from(&flags.init_from),
    }
    config.check_fit_for_study()?;
    let mut plan = match &config.stored_plan {
        Some(_) => adopt(config.draft(name)?, given)?,
        None => config.plan(name, script)?.plan,
    };
    if config.stored_plan.is_none() {
        plan.aggregation.rule = rule;
        plan.cluster.shards_per_server =
            source.training.cluster.shards_per_server.unwrap_or(plan.default_shards_per_server());
    }
    script.map_or(Ok(()), |script| adopt_names(&mut plan, script))?;
    make_study(&mut plan)?;
    plan.study.get_or_insert_default().sets_script_lr = script.is_some() && given.has("local-lr");
    plan.aggregator.secure |= flags.secure_aggregation;
    if plan.aggregator.secure {
        // A site converts its update to masked integers itself.
        plan.codecs.push = plan.codecs.push.for_precision(Precision::Float32);
    }
    plan.cluster.workers = flags.sites.unwrap_or(plan.cluster.workers);
    privacy::draft(privacy_flags, given, &mut plan)?;
    let mut plan = with_settings(plan, flags, given)?;
    privacy::complete(privacy_flags, script, &mut plan)?;
    Ok(plan)
}

/// Gives the sites the class and feature names that the described script has declared.
fn adopt_names(plan: &mut Plan, script: &ModelSpec) -> Outcome<()> {
    let schema = &mut plan.data.schema;
    if schema.classes.is_empty() {
        schema.classes.clone_from(&script.classes);
    } else if !script.classes.is_empty() && script.classes != schema.classes {
        return Err(Failure::usage("`--classes` differs from the classes that the script declares")
            .with_hint("omit the flag"));
    }
    schema.features.clone_from(&script.features);
    Ok(())
}

/// Takes over a plan of `windlass plan`.
fn adopt(mut plan: Plan, given: &Given) -> Outcome<Plan> {
    let is_plain = plan.model.name != CUSTOM_MODEL && plan.heterogeneity == Heterogeneity::default();
    if !is_plain || plan.clients.partition != Partition::Own || given.has("data") {
        return Err(Failure::usage("`--plan` requires a built-in model, no emulation and no `--data`")
            .with_hint("write the plan with `windlass plan --mode fedavg --partition own`"));
    }
    if let Mode::Fedavg(fedavg) = &plan.mode {
        if fedavg.cohort < plan.cluster.workers {
            remark("note: every round of a study asks all sites, so the plan's cohort does not apply");
        }
        plan.study = Some(Study {
            quorum: Some(fedavg.quorum).filter(|&quorum| quorum < fedavg.cohort),
            ..Study::default()
        });
    }
    Ok(plan)
}

fn make_study(plan: &mut Plan) -> Outcome<()> {
    if plan.data.schema.missing.is_some() {
        return Err(Failure::usage(
            "`--missing mean` would fill the sites' data with the means of the sample",
        )
        .with_hint("have each site pass it to `windlass site`"));
    }
    plan.study.get_or_insert_default();
    plan.topology = Default::default();
    let cluster = &mut plan.cluster;
    (cluster.servers, cluster.dedicated, cluster.replicas) = (1, false, 0);
    cluster.membership = Membership::Elastic { workers_max: SITES_MAX };
    plan.clients.count = SITES_MAX;
    plan.data.path.clear();
    if let Mode::Fedavg(fedavg) = &mut plan.mode {
        (fedavg.cohort, fedavg.asked, fedavg.quorum) = (SITES_MAX, SITES_MAX, 1);
        (fedavg.sampler, fedavg.hosting) = (Sampler::Uniform, Hosting::Fixed);
    } else if plan.schedule.shape != ScheduleShape::Constant || plan.schedule.warm_up > 0.0 {
        return Err(Failure::usage("`--schedule` and `--warmup` require `--mode fedavg` in a study"));
    } else {
        plan.training.passes = f64::INFINITY;
    }
    plan.data.schema.to_be_pooled = plan.data.schema.scale.as_ref().is_some_and(FeatureScale::is_fitted);
    if plan.data.schema.to_be_pooled
        && plan.model.variables.first().is_some_and(|first| first.shape.len() > 2)
    {
        return Err(Failure::usage("the scale of a convolution's input cannot be pooled from the sites")
            .with_hint("use `--scale pixels` or `--scale none`"));
    }
    Ok(())
}

/// The plan of a combiner below a server with this plan.
pub(crate) fn combiner_plan(name: &str, upstream: &Plan, flags: &ServeFlags, given: &Given) -> Outcome<Plan> {
    let mut plan = Plan { name: name.to_owned(), ..upstream.clone() };
    plan.study =
        Some(Study { is_combiner: true, sets_script_lr: upstream.script_lr().is_some(), ..Study::default() });
    plan.aggregation = Aggregation { rule: upstream.aggregation.rule, ..Aggregation::default() };
    if let Mode::Fedavg(fedavg) = &mut plan.mode {
        let own_ms = flags.source.training.federated.round_deadline.map(|time| time.as_millis() as u64);
        if let Some((own_ms, above_ms)) = own_ms.zip(fedavg.deadline_ms).filter(|(own, above)| own >= above) {
            let [own, above] = [own_ms, above_ms].map(|ms| ms as f64 / 1e3);
            let problem = format!(
                "`--round-deadline` is {own} s, but the upstream server's rounds end after {above} s"
            );
            return Err(Failure::usage(problem).with_hint("leave the combiner time to send its update"));
        }
        fedavg.rounds = ROUNDS_MAX;
        fedavg.deadline_ms = fedavg.deadline_ms.map(|ms| (ms * 3).div_ceil(4));
    }
    with_settings(plan, flags, given)
}

/// Applies the flags that may change when a study resumes.
pub(crate) fn with_settings(mut plan: Plan, flags: &ServeFlags, given: &Given) -> Outcome<Plan> {
    let (source, federated) = (&flags.source, &flags.source.training.federated);
    let Some(study) = &mut plan.study else {
        return Err(Failure::usage(format!("{} holds a run that is not a study", flags.study.display())));
    };
    (study.quorum, study.target) = (federated.quorum.or(study.quorum), flags.target);
    if let Mode::Fedavg(fedavg) = &mut plan.mode {
        fedavg.rounds = federated.rounds.unwrap_or(fedavg.rounds);
        fedavg.deadline_ms =
            federated.round_deadline.map(|time| time.as_millis() as u64).or(fedavg.deadline_ms);
    } else if let Some(flag) = ["quorum", "round-deadline", "target"].into_iter().find(|flag| given.has(flag))
    {
        return Err(Failure::usage(format!("`--{flag}` requires `--mode fedavg`")));
    } else {
        study.steps =
            Some(federated.rounds.ok_or_else(|| Failure::usage("a new study requires `--rounds`"))?);
    }
    let every = if study.is_combiner { Cadence::Never } else { Cadence::Steps(1) };
    plan.checkpoints = Checkpoints { every, adaptive: false, keep: source.keep };
    plan.training.evaluate_every = if source.keep == KEEP_ALL { 1 } else { EVALUATE_NEVER };
    let limits_norms = plan.aggregator.privacy.is_none() || given.has("norm-max");
    plan.aggregation.norm_max =
        Some(flags.norm_max).filter(|&factor| limits_norms && factor != f64::INFINITY);
    plan.aggregation.weight_max = federated.weight_max.or(plan.aggregation.weight_max);
    let (cluster, timeouts) = (&mut plan.cluster, &source.training.cluster);
    cluster.workers = flags.sites.unwrap_or(cluster.workers);
    (cluster.join_deadline_s, cluster.rejoin_deadline_s) = (timeouts.join_timeout, timeouts.rejoin_timeout);
    (cluster.lease_s, cluster.stall_deadline_s) = (timeouts.lease, timeouts.stall_timeout);
    plan.check().or_exit(Exit::Usage)?;
    Ok(plan)
}
