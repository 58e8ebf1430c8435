//! Checks and prepares a run that is resumed from its directory.

use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use windlass_common::exit::Exit;
use windlass_common::plan::{Membership, Partition, Plan};

use super::{Beginning, Prepared, check_target, from_model};
use crate::args::{Changes, TrainFlags};
use crate::config;
use crate::error::{Failure, OrExit, Outcome};
use crate::evaluation::evaluator::Evaluation;
use crate::evaluation::scorer::Scorer;
use crate::launcher::programs::Programs;
use crate::run_dir::discovery;
use crate::run_dir::summary;
use crate::run_dir::{self, CHECKPOINTS, DECISIONS_FILE, MODEL_FILE, PLAN_FILE};

/// Refuses a directory without a run that can be resumed.
///
/// # Errors
/// If it holds no run, or one that is still under way.
pub(super) async fn check(directory: &Path) -> Outcome<()> {
    let place = directory.display();
    if !directory.join(PLAN_FILE).is_file() {
        let sentence = format!("--resume {place} holds no run: there is no {PLAN_FILE}");
        return Err(Failure::new(Exit::Input, sentence));
    }
    let has_checkpoints =
        directory.join(CHECKPOINTS).exists() || windlass_ps::checkpoint_location(directory).is_some();
    if has_checkpoints && !windlass_ps::has_begun(directory) {
        let sentence = format!(
            "--resume {place} has checkpoints and no {DECISIONS_FILE}, without which it cannot be gone on with: copy it, too"
        );
        return Err(Failure::new(Exit::Input, sentence));
    }
    if let Some(address) = discovery::answering(directory).await? {
        let sentence = format!(
            "--resume {place} holds a run that is under way: its server 0 answers at {address}; end it first"
        );
        return Err(Failure::usage(sentence));
    }
    Ok(())
}

/// Makes the plan under which the run is resumed, and writes it into the directory.
///
/// # Errors
/// Says in one sentence what is wrong with the flags, the plan or the data. The directory is then as it was.
pub(super) fn prepare(flags: &TrainFlags, directory: &Path) -> Outcome<Prepared> {
    let file = directory.join(PLAN_FILE);
    let mut plan = changed(&crate::run_dir::read_plan(&file)?, &flags.changes)?;
    check_target(flags, &plan)?;
    let programs = Programs::find(flags.source.worker_program.as_deref())?;
    let scorer = config::scorer_of(&mut plan, &flags.source, &file)?;
    if plan.clients.sizes.is_empty()
        && let Some(sizes) = scorer.as_ref().and_then(Scorer::sizes)
    {
        plan.clients.sizes = sizes;
    }
    plan.check().or_exit(Exit::Usage)?;
    let found = summary::read(directory).ok().flatten().unwrap_or_default();
    let stored = found.get("evaluations").and_then(serde_json::Value::as_array);
    let evaluations = stored.into_iter().flatten().filter_map(|e| Evaluation::deserialize(e).ok()).collect();
    let checkpoints = match &flags.checkpoints {
        Some(place) => {
            Some(windlass_ps::claim_checkpoint_location(directory, &plan.name, place).or_exit(Exit::Usage)?)
        }
        None => windlass_ps::checkpoint_location(directory),
    };
    if directory.join(MODEL_FILE).exists() {
        from_model::go_on(directory, &plan, &found)?;
    }
    discovery::clear(directory);
    run_dir::write_whole(directory, PLAN_FILE, &plan.to_text())?;
    let beginning = Beginning { is_resumed: true, checkpoints, evaluations };
    Ok(Prepared {
        plan,
        directory: directory.to_owned(),
        programs,
        scorer: scorer.map(Arc::new),
        beginning,
        part: None,
        script: None,
    })
}

/// The plan with these changes. Where each worker is one client, the number of clients follows that of
/// workers.
fn changed(before: &Plan, changes: &Changes) -> Outcome<Plan> {
    let mut plan = config::paced(before, changes)?;
    let (cluster, clients) = (&mut plan.cluster, &mut plan.clients);
    let is_one_each = clients.partition == Partition::Iid
        && clients.count == before.cluster.workers
        && before.mode.local().is_none();
    cluster.servers = changes.servers.unwrap_or(cluster.servers);
    cluster.shards_per_server = changes.shards_per_server.unwrap_or(cluster.shards_per_server);
    cluster.replicas = changes.replicas.unwrap_or(cluster.replicas);
    plan.checkpoints.every = changes.every.unwrap_or(plan.checkpoints.every);
    plan.checkpoints.keep = changes.keep.unwrap_or(plan.checkpoints.keep);
    plan.log = changes.log.unwrap_or(plan.log);
    let workers = changes.workers.unwrap_or(before.cluster.workers);
    if workers == before.cluster.workers {
        plan.check().or_exit(Exit::Usage)?;
        return Ok(plan);
    }
    cluster.workers = workers;
    match cluster.membership {
        Membership::Elastic { workers_max } if is_one_each && workers_max == before.cluster.workers => {
            cluster.membership = Membership::Elastic { workers_max: workers };
        }
        Membership::Elastic { workers_max } if workers > workers_max => {
            return Err(Failure::usage(format!(
                "--workers is {workers}; the run was begun for at most {workers_max} (--workers-max)"
            )));
        }
        _ => {}
    }
    if is_one_each {
        clients.count = cluster.workers_max();
        // The sizes are counted again when the data is loaded.
        clients.sizes.clear();
    } else if clients.partition == Partition::Own {
        return Err(Failure::usage(format!(
            "--workers is {workers}; with --partition own each of the {} workers has its own data, and all of them are \
             needed",
            clients.count
        )));
    } else if workers > clients.count {
        return Err(Failure::usage(format!(
            "--workers is {workers}; the data belong to {} clients and stay theirs, so that at most as many workers are \
             possible",
            clients.count
        )));
    }
    plan.check().or_exit(Exit::Usage)?;
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use windlass_common::ids::ServerId;
    use windlass_common::plan::{Clients, Every, LocalWork, LogKeeps, Mode, StalenessScaling};
    use windlass_common::schedule::Shape;
    use windlass_transport::{Endpoint, Limits, Role, RunAuthority};

    use super::*;
    use crate::args::RateFlag;
    use crate::run_dir::discovery::RunDiscovery;
    use crate::testing::plan_of_model;

    async fn refusal(directory: &Path) -> (Exit, String) {
        let failure = check(directory).await.unwrap_err();
        (failure.exit, failure.message())
    }

    #[tokio::test]
    async fn what_cannot_be_gone_on_with_is_refused_in_a_sentence() {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path();
        let (exit, sentence) = refusal(&run.join("nowhere")).await;
        assert!(exit == Exit::Input && sentence.ends_with("nowhere holds no run: there is no plan.toml"));
        assert_eq!(refusal(run).await.0, Exit::Input);
        std::fs::write(run.join(PLAN_FILE), "").unwrap();
        check(run).await.expect("it is begun");
        std::fs::create_dir(run.join(CHECKPOINTS)).unwrap();
        let (exit, sentence) = refusal(run).await;
        assert!(exit == Exit::Input && sentence.contains("checkpoints and no decisions.jsonl"), "{sentence}");
        std::fs::write(run.join(DECISIONS_FILE), "{}\n").unwrap();
        let authority = RunAuthority::new("run").unwrap();
        let server = authority.issue(Role::Server(ServerId(0))).unwrap();
        let endpoint = Endpoint::bind("127.0.0.1:0".parse().unwrap(), &server, &Limits::default()).unwrap();
        let address = endpoint.local_address().unwrap().to_string();
        let accepting = tokio::spawn(async move {
            let mut alive = Vec::new();
            while let Some(incoming) = endpoint.accept().await {
                alive.push(incoming.finish().await);
            }
        });
        let discovery = RunDiscovery::open(run, &address, &authority.issue(Role::Observer).unwrap()).unwrap();
        let (exit, sentence) = refusal(run).await;
        assert!(
            exit == Exit::Usage && sentence.contains(&format!("server 0 answers at {address}")),
            "{sentence}"
        );
        accepting.abort();
        let _ = accepting.await;
        check(run).await.expect("nobody answers any more, although the files are there");
        discovery::clear(run);
        assert!(!run.join(run_dir::OBSERVER_FILE).exists());
        drop(discovery);
    }

    #[test]
    fn a_training_goes_on_at_other_rates_and_for_longer() {
        let before = plan_of_model("2nn", 2, 1);
        let changes = Changes {
            passes: Some(16.0),
            rate: Some(RateFlag::Value(0.01)),
            schedule: Some(Shape::Constant),
            ..Changes::default()
        };
        let plan = changed(&before, &changes).unwrap();
        assert_eq!((plan.training.passes, plan.schedule.rate), (16.0, 0.01));
        assert_eq!(before.paced_as(&plan), plan);
        let refused = |changes: Changes| changed(&plan, &changes).unwrap_err().message();
        assert!(refused(Changes { rounds: Some(3), ..Changes::default() }).contains("--rounds"));
        assert!(
            refused(Changes { rate: Some(RateFlag::Auto), ..Changes::default() }).contains("--rate auto")
        );
        assert!(refused(Changes { local_rate: Some(1.0), ..Changes::default() }).contains("--local-rate"));
    }

    #[test]
    fn a_cluster_of_another_size_goes_on_with_the_same_training() {
        let before = plan_of_model("2nn", 2, 1);
        assert_eq!(changed(&before, &Changes::default()).unwrap(), before);
        let changes = Changes {
            servers: Some(3),
            shards_per_server: Some(2),
            replicas: Some(1),
            workers: Some(5),
            every: Some(Every::Steps(9)),
            keep: Some(7),
            log: Some(LogKeeps::All),
            ..Changes::default()
        };
        let plan = changed(&before, &changes).unwrap();
        assert_eq!((plan.cluster.shards(), plan.cluster.workers, plan.clients.count), (6, 5, 5));
        assert_eq!(plan.cluster.replicas, 1);
        assert_eq!((plan.checkpoints.every, plan.checkpoints.keep), (Every::Steps(9), 7));
        assert_eq!(plan.log, LogKeeps::All);
        assert_eq!(before.differs_in_training(&plan), None);
        let mut elastic = before.clone();
        elastic.cluster.membership = Membership::Elastic { workers_max: 2 };
        let plan = changed(&elastic, &Changes { replicas: None, ..changes }).unwrap();
        assert_eq!((plan.cluster.workers_max(), plan.clients.count), (5, 5));
        assert_eq!(elastic.differs_in_training(&plan), None);
    }

    #[test]
    fn clients_with_data_of_their_own_stay_as_they_are() {
        let workers = |workers| Changes { workers: Some(workers), ..Changes::default() };
        let before = plan_of_model("2nn", 1, 1);
        let mut some = before.clone();
        some.clients = Clients { count: 4, sizes: vec![150; 4], ..some.clients };
        let plan = changed(&some, &workers(3)).unwrap();
        assert_eq!((plan.cluster.workers, &plan.clients), (3, &some.clients));
        assert_eq!(some.differs_in_training(&plan), None);
        let refused = |plan: &Plan, count| changed(plan, &workers(count)).unwrap_err().message();
        assert!(refused(&some, 5).contains("--workers is 5; the data belong to 4 clients"));
        let mut federated = before.clone();
        federated.mode = Mode::Fedasync { scaling: StalenessScaling::default(), local: LocalWork::default() };
        assert!(refused(&federated, 3).contains("the data belong to 2 clients"));
        assert_eq!(changed(&federated, &workers(1)).unwrap().clients.count, 2);
        let mut own = before.clone();
        own.clients.partition = Partition::Own;
        assert!(refused(&own, 1).contains("all of them are needed"));
        let mut elastic = some.clone();
        elastic.cluster.membership = Membership::Elastic { workers_max: 3 };
        assert!(refused(&elastic, 4).contains("at most 3 (--workers-max)"));
        assert!(refused(&before, 0).contains("--workers"));
        let mut backup = before;
        backup.mode = Mode::Sync { backup: 1 };
        assert!(refused(&backup, 1).contains("--backup"));
    }
}
