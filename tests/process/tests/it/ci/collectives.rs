//! Makes collective calls and publications with the real client, against server processes over loopback QUIC.

use std::future::pending;
use std::net::SocketAddr;
use std::sync::{Mutex, mpsc};
use std::time::{Duration, Instant};
use std::{fs, thread};

use tempfile::TempDir;
use windlass_checkpoint::ByteSource;
use windlass_common::blob::bytes_of_floats;
use windlass_common::ids::{GroupId, ServerId, WorkerId};
use windlass_common::kernels::elementwise::{ElementType, Reduction};
use windlass_common::layout::{Initializer, Variable};
use windlass_common::plan::{
    CUSTOM_MODEL, Cadence, Checkpoints, Clients, Cluster, Data, FORMAT, LinkRate, Membership, Mode, Model,
    Plan, ShareStrategy, Topology, Training,
};
use windlass_common::wire::{CallWork, Group, OnFinished, Status, WaitReason, WorkerReport};
use windlass_process_tests::relay::{Faults, Relay};
use windlass_process_tests::{Running, reserve_address, start};
use windlass_ps::{InitialProgress, write_initial_checkpoint};
use windlass_tests::cluster::constant_schedule;
use windlass_tests::pieces::lend;
use windlass_transport::{Role, RunAuthority};
use windlass_worker::client::{
    BlockingClient, ClientError, Departure, InPlace, InPlaceReduce, JoinOptions, Next, Reduce, Tensors,
    Timeouts,
};
use windlass_worker::observer::{Observer, StatusEvent, StatusStream};

const PARAMETERS: usize = 5000;
const WITHIN: Duration = Duration::from_secs(60);

/// An averaging run.
fn plan(servers: u32, shards_per_server: u32, workers: u32) -> Plan {
    Plan {
        aggregation: Default::default(),
        aggregator: Default::default(),
        study: None,
        topology: Topology { shared_memory: true, nodes: Vec::new() },
        format: FORMAT,
        metric: None,
        name: "run".into(),
        seed: 1,
        log: Default::default(),
        mode: Mode::Sync { backup: 0 },
        cluster: Cluster {
            servers,
            dedicated: false,
            shards_per_server,
            replicas: 0,
            workers,
            membership: Membership::Fixed,
            join_deadline_s: 60,
            rejoin_deadline_s: 60,
            lease_s: 60,
            stall_deadline_s: 600,
        },
        clients: Clients::one_per_worker(workers),
        heterogeneity: Default::default(),
        training: Training {
            batch: 4,
            passes: f64::INFINITY,
            compute_threads: 1,
            evaluate_every: 1 << 40,
            overlap: true,
            evaluate_early: false,
            balance: false,
            process_group: None,
            interval: None,
            share: Some(ShareStrategy::Average),
        },
        codecs: Default::default(),
        optimizer: "sgd".parse().unwrap(),
        schedule: constant_schedule(1.0),
        checkpoints: Checkpoints { every: Cadence::Steps(2), adaptive: false, keep: 2 },
        data: Data {
            path: String::new(),
            label_column: String::new(),
            validation: 0,
            train_examples: 100,
            fingerprint: String::new(),
            schema: Default::default(),
        },
        model: Model::new(CUSTOM_MODEL, vec![Variable::new("w", &[PARAMETERS as u64], Initializer::Zeros)]),
    }
}

/// The servers of a run that starts from parameters of 1 and the state `initial`.
struct Run {
    servers: Vec<Mutex<Running>>,
    /// The relay through which workers reach server 1.
    relay: Option<Relay>,
    plan: Plan,
    address: SocketAddr,
    authority: RunAuthority,
    folder: TempDir,
}

impl Run {
    fn start(plan: Plan) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let directory = folder.path().join("run");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("plan.toml"), plan.to_text()).unwrap();
        let checkpoints = directory.join("checkpoints").display().to_string();
        let (parameters, state) =
            (ByteSource::from_floats(&[1.0; PARAMETERS]), ByteSource::Memory(b"initial"));
        write_initial_checkpoint(
            &directory,
            &checkpoints,
            &plan,
            parameters,
            state,
            Vec::new(),
            InitialProgress::default(),
        )
        .unwrap();
        let (address, authority) = (reserve_address(), RunAuthority::new("run").unwrap());
        let mut run = Self { servers: Vec::new(), relay: None, plan, address, authority, folder };
        run.start_servers();
        run
    }

    fn start_servers(&mut self) {
        let (folder, coordinator) = (self.folder.path(), self.address.to_string());
        fs::write(folder.join("plan.toml"), self.plan.to_text()).unwrap();
        for server in 0..self.plan.cluster.servers {
            let identity = format!("server-{server}-of-{}.pem", self.plan.cluster.servers);
            self.authority
                .issue(Role::Server(ServerId(server)))
                .unwrap()
                .save(&folder.join(&identity))
                .unwrap();
            let flags = match server {
                0 => format!("--plan plan.toml --run-dir run --resume --listen {coordinator}"),
                _ => {
                    let listen = reserve_address();
                    let relay =
                        self.relay.insert(Relay::start(listen, Faults::none(Duration::ZERO), 0).unwrap());
                    format!("--coordinator {coordinator} --listen {listen} --advertise {}", relay.address())
                }
            };
            let flags = Vec::from_iter(flags.split(' ').chain(["--identity", &identity]));
            self.servers.push(Mutex::new(start("windlass-ps", &flags, folder)));
        }
    }

    /// Runs every worker on a thread of its own, and returns their results.
    fn workers<T: Send>(&self, script: impl Fn(BlockingClient, u32) -> T + Sync) -> Vec<T> {
        thread::scope(|scope| {
            let threads = Vec::from_iter((0..self.plan.cluster.workers).map(|rank| {
                let identity = self.authority.issue(Role::Worker(WorkerId(rank))).unwrap();
                let (coordinator, patience) = (self.address.to_string(), Timeouts::default());
                let (options, script) =
                    (JoinOptions { coordinator, identity, connect_deadline: WITHIN, patience }, &script);
                scope.spawn(move || script(BlockingClient::join(options, pending()).unwrap(), rank))
            }));
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }

    /// Watches the run until its status fits, and then does something as its observer.
    fn observe(&self, fits: impl Fn(&Status) -> bool, then: impl AsyncFnOnce(&mut StatusStream)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let observing = async {
            let identity = self.authority.issue(Role::Observer).unwrap();
            let mut statuses = Observer::watch(&self.address.to_string(), &identity, WITHIN).await.unwrap();
            while !matches!(statuses.next().await.unwrap(), StatusEvent::Status(status) if fits(&status)) {}
            then(&mut statuses).await;
            statuses.next().await.unwrap();
        };
        runtime.block_on(async { tokio::time::timeout(WITHIN, observing).await }).unwrap();
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.folder.path().join("run").join(file)).unwrap()
    }

    /// Waits for the run to complete, and returns its summary.
    fn summary(&mut self) -> serde_json::Value {
        let ended = self.servers.remove(0).into_inner().unwrap().end(WITHIN);
        assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        serde_json::from_str(&self.read("summary.json")).unwrap()
    }
}

fn exact<'a>(pieces: &'a [&'a [f32]], weight: f64) -> Reduce<'a> {
    Reduce { pieces, precisions: &[], weight, note: &[], is_gradient: false, work: None }
}

/// Counts one step of 4 examples. Returns the signals.
fn step(client: &mut BlockingClient) -> Result<u8, ClientError> {
    let work = Some(CallWork { examples: 4, loss: 0.5, is_step: true });
    let input = Reduce { is_gradient: true, work, ..exact(&[&[1.0]], 1.0) };
    client.reduce(input, &mut [0.0], "averaging gradients").map(|gathered| gathered.signals.bits())
}

fn fetch(client: &mut BlockingClient) -> (f32, Vec<u8>) {
    let mut values = [0.0; PARAMETERS];
    let state = client.fetch(Some(&mut values), true).unwrap();
    assert!(values.iter().all(|&value| value == values[0]), "the shards have the same publication");
    (values[0], state)
}

fn finish(mut client: BlockingClient) {
    let report = WorkerReport { finished: true, ..WorkerReport::default() };
    client.finish_training(0, report).unwrap();
    client.leave(report).unwrap();
}

fn elements(rank: u32, len: usize) -> Vec<f32> {
    (0..len).map(|at| ((at as f32 + 0.1) * (rank + 1) as f32).sin()).collect()
}

fn bytes(rank: u32, len: usize) -> Vec<u8> {
    (0..len).map(|at| (at % 251) as u8 ^ rank as u8).collect()
}

#[test]
fn reduce_and_gather_match_plain_loops_and_mismatches_name_both_workers() {
    let mut run = Run::start(plan(2, 2, 3));
    run.workers(|mut client, rank| {
        for len in [0, 1, 131_073, 700_000] {
            let ([a, b, c], mut out) = ([0, 1, 2].map(|rank| elements(rank, len)), vec![0.0; len]);
            let (front, back) = [&a, &b, &c][rank as usize].split_at(len / (2 + rank as usize));
            let input = Reduce { note: &[rank as u8], ..exact(&[], f64::from(rank + 1)) };
            let notes =
                client.reduce(Reduce { pieces: &[front, back], ..input }, &mut out, "averaging").unwrap();
            assert!(
                (0..len).all(|at| out[at] == (a[at] + 2.0 * b[at] + 3.0 * c[at]) / 6.0),
                "{len} elements"
            );
            assert_eq!(notes.contributions, [0, 1, 2].map(|rank| (WorkerId(rank), vec![rank as u8])));
        }
        let failed = client.gather(&[], None, if rank == 1 { "saving" } else { "evaluating" }).unwrap_err();
        assert!(failed.to_string().starts_with("worker 0 is evaluating, but worker 1 is saving"), "{failed}");

        let of = |rank: u32| bytes(rank, [0, 2_000_000, 70_000][rank as usize]);
        let gathered = client.gather(&of(rank), Some(&[WorkerId(0), WorkerId(2)]), "sending").unwrap();
        let expected = [0, 1, 2].map(|from| (WorkerId(from), if rank == 1 { Vec::new() } else { of(from) }));
        assert!(gathered.contributions == expected);

        // Every worker sends to the next and receives from the previous at once, which needs two threads.
        let [sends, receives] = [rank, (rank + 2) % 3].map(|from| {
            let members = vec![WorkerId(from), WorkerId((from + 1) % 3)];
            (
                from,
                client
                    .group(Group { id: GroupId(1 + u64::from(from)), members, on_finished: OnFinished::Fail })
                    .unwrap(),
            )
        });
        thread::scope(|scope| {
            for (from, mut group) in [sends, receives] {
                scope.spawn(move || {
                    let own = if from == rank { bytes(from, 600_000) } else { Vec::new() };
                    let gathered = group.gather(&own, Some(&[WorkerId((from + 1) % 3)]), "sending").unwrap();
                    assert!(
                        from == rank
                            || gathered.contributions.contains(&(WorkerId(from), bytes(from, 600_000)))
                    );
                });
            }
        });
        finish(client);
    });
    run.summary();
}

#[test]
fn a_lost_worker_rolls_the_run_back_to_a_publication_that_other_shards_can_resume() {
    let mut run = Run::start(plan(2, 2, 2));
    let (stepped, other_has_stepped) = mpsc::channel();
    let other_has_stepped = Mutex::new(other_has_stepped);
    run.workers(|mut client, rank| {
        assert_eq!(fetch(&mut client), (1.0, b"initial".to_vec()));
        assert_eq!([(); 2].map(|()| step(&mut client).unwrap()), [0, 2]);
        if rank == 0 {
            client.publish(&[&[2.0; PARAMETERS]], Some(&[&bytes(0, 3_000_001)])).unwrap();
        }
        assert_eq!(step(&mut client).unwrap(), 0);
        if rank == 1 {
            client.publish(&[&[3.0; PARAMETERS]], None).unwrap();
            // The rollback must not overtake the other worker's result of that step.
            other_has_stepped.lock().unwrap().recv_timeout(WITHIN).unwrap();
            return client.close();
        }
        stepped.send(()).unwrap();
        assert!(matches!(step(&mut client), Err(ClientError::RolledBack)));
        assert_eq!(client.watch().wait(WITHIN), Some(Departure::RolledBack));
    });
    // Dropping a client can roll the run back again, so both are kept until both have fetched.
    let fetched = run.workers(|mut client, _| (fetch(&mut client), client));
    assert!(fetched.iter().all(|(found, _)| *found == (2.0, bytes(0, 3_000_001))));

    run.servers.drain(..).for_each(|server| server.lock().unwrap().kill());
    (run.plan, run.address) = (plan(1, 3, 3), reserve_address());
    run.start_servers();
    run.workers(|mut client, rank| {
        assert!(fetch(&mut client) == (2.0, bytes(0, 3_000_001)));
        if rank == 2 {
            let missing = vec![WorkerId(2)];
            let wait = WaitReason::Call { tag: "averaging gradients".into(), missing };
            let is_named = |status: &Status| status.blocked.iter().any(|blocked| blocked.wait == wait);
            run.observe(is_named, async |observer| observer.conclude().await.unwrap());
        }
        while step(&mut client).unwrap() & 4 == 0 {}
        finish(client);
    });
    let summary = run.summary();
    let later_steps = summary["steps"].as_u64().unwrap() - 2;
    assert_eq!(summary["examples"], 2 * 8 + later_steps * 12);
    assert!(summary["payload_bytes_down"].as_u64().unwrap() < 10_000, "fetches are not metered: {summary}");
}

#[test]
fn a_call_continues_over_a_new_connection() {
    let mut run = Run::start(plan(2, 1, 2));
    run.workers(|mut client, rank| {
        step(&mut client).unwrap();
        if rank == 0 {
            // That is longer than a silent connection lasts.
            run.relay.as_ref().unwrap().cut(Duration::from_secs(12));
        }
        let members = vec![WorkerId(0), WorkerId(1)];
        let mut group =
            client.group(Group { id: GroupId(1), members, on_finished: OnFinished::Fail }).unwrap();
        let (own, mut out) = (vec![rank as f32; 400_000], vec![0.0; 400_000]);
        let mut sum = bytes(rank, 3_000_000);
        thread::scope(|scope| {
            // This call works in place, so sending a chunk again after its result would count the other worker twice.
            let tensors =
                Tensors::Combine { data: &mut sum, element: ElementType::U8, reduction: Reduction::Sum };
            scope.spawn(move || group.exchange(tensors, None, "adding").unwrap());
            client.reduce(exact(&[&own], 1.0), &mut out, "averaging").unwrap();
        });
        let addends = bytes(0, sum.len()).into_iter().zip(bytes(1, sum.len()));
        assert!(addends.map(|(a, b)| a.wrapping_add(b)).eq(sum));
        assert!(out.iter().all(|&mean| mean == 0.5));
        assert_eq!(client.result(&mut [0.0; PARAMETERS]).unwrap(), Next::Finished);
        client.leave(WorkerReport { finished: true, ..WorkerReport::default() }).unwrap();
    });
    assert_eq!(run.summary()["steps"], 1);
    assert!(!run.read("events.jsonl").contains("rolled back"));
}

#[test]
fn an_in_place_reduce_survives_a_slow_backward_pass_and_a_new_connection() {
    let (mut run, lengths) = (Run::start(plan(2, 1, 2)), vec![300_000, 0, 5, 500_000]);
    run.workers(|mut client, rank| {
        let [a, b] = [0, 1].map(|rank| elements(rank, lengths.iter().sum()));
        let mut rest = &[&a, &b][rank as usize][..];
        let tensors = Vec::from_iter(lengths.iter().map(|&len| rest.split_off(..len).unwrap()));
        let (mut first, returned) = lend(&tensors);
        let later = first.split_off(1);
        let input = InPlace {
            lengths: lengths.clone(),
            precisions: Vec::new(),
            weight: f64::from(rank + 1),
            work: None,
            residual: None,
        };
        let mut reduce = InPlaceReduce::new(input, "averaging gradients");
        reduce.send(&mut client, first).unwrap();
        // The first tensor is overwritten before the connection is lost, and must not be sent again.
        thread::sleep(Duration::from_secs(1));
        if rank == 0 {
            run.relay.as_ref().unwrap().cut(Duration::from_secs(12));
        }
        let gathered = reduce.finish(&mut client, later, &[rank as u8]).unwrap();
        assert_eq!(gathered.contributions, [0, 1].map(|rank| (WorkerId(rank), vec![rank as u8])));
        assert!(a.iter().zip(&b).map(|(a, b)| (a + 2.0 * b) / 3.0).eq(returned.concat()));
        finish(client);
    });
    run.summary();
    assert!(!run.read("events.jsonl").contains("rolled back"));
}

/// Two nodes with two workers each, which are not neighbors in rank.
fn two_nodes() -> Run {
    let mut plan = plan(2, 1, 4);
    plan.topology.nodes = vec![0, 1, 0, 1];
    Run::start(plan)
}

#[test]
fn nodes_send_one_sum_also_for_overlapping_groups_and_after_a_worker_has_finished() {
    const LEN: usize = 1 << 18;
    let (mut run, all) = (two_nodes(), [0, 1, 2, 3].map(|rank| elements(rank, LEN)));
    let [a, b, c, d] = &all;
    let first_three = Vec::from_iter((0..LEN).map(|at| (a[at] + c[at]) + b[at]));
    let last_three = Vec::from_iter((0..LEN).map(|at| c[at] + (b[at] + d[at])));
    run.workers(|mut client, rank| {
        let (own, mut out) = (&all[rank as usize], vec![0.0; LEN]);
        thread::scope(|scope| {
            for (id, ranks, expected) in [(1, 0..3, &first_three), (2, 1..4, &last_three)] {
                if ranks.contains(&rank) {
                    let members = ranks.map(WorkerId).collect();
                    let mut group = client
                        .group(Group { id: GroupId(id), members, on_finished: OnFinished::Fail })
                        .unwrap();
                    scope.spawn(move || {
                        let mut data = bytes_of_floats(own).to_vec();
                        let tensors = Tensors::Combine {
                            data: &mut data,
                            element: ElementType::F32,
                            reduction: Reduction::Sum,
                        };
                        group.exchange(tensors, None, "adding").unwrap();
                        assert!(data == bytes_of_floats(expected));
                    });
                }
            }
        });
        client.reduce(exact(&[own], f64::from(rank + 1)), &mut out, "averaging").unwrap();
        assert!((0..LEN).all(|at| out[at] == ((a[at] + 3.0 * c[at]) + (2.0 * b[at] + 4.0 * d[at])) / 10.0));
        if rank < 3 {
            client.reduce(exact(&[own], 1.0), &mut out, "averaging").unwrap();
            assert!(first_three.iter().map(|sum| sum / 3.0).eq(out));
        }
        finish(client);
    });
    // Five times, a node has sent half of a call and received its result. A busy machine may send some of it directly.
    let bytes = run.summary()["node_sum_bytes"].as_u64().unwrap() as usize;
    assert!((4 * LEN..=5 * 4 * LEN).contains(&bytes), "{bytes}");
}

#[test]
fn a_call_that_its_node_stops_adding_up_has_the_same_result() {
    let (mut run, all) = (two_nodes(), [0, 1, 2, 3].map(|rank| elements(rank, 600_000)));
    let [a, b, c, d] = &all;
    run.workers(|mut client, rank| {
        for is_cut in [false, true] {
            let (mut first, returned) = lend(&Vec::from_iter(all[rank as usize].chunks(300_000)));
            let later = first.split_off(1);
            let mut reduce = InPlaceReduce::new(
                InPlace {
                    lengths: vec![300_000; 2],
                    precisions: Vec::new(),
                    weight: 1.0,
                    work: None,
                    residual: None,
                },
                "averaging",
            );
            reduce.send(&mut client, first).unwrap();
            match (rank, is_cut) {
                // That is longer than a node waits for one of its workers.
                (2, false) => thread::sleep(Duration::from_secs(4)),
                (2, true) => run.relay.as_ref().unwrap().cut(Duration::from_secs(12)),
                _ => {}
            }
            let gathered = reduce.finish(&mut client, later, &[rank as u8]).unwrap();
            assert_eq!(gathered.contributions, [0, 1, 2, 3].map(|rank| (WorkerId(rank), vec![rank as u8])));
            assert!((0..a.len()).map(|at| ((a[at] + c[at]) + (b[at] + d[at])) / 4.0).eq(returned.concat()));
        }
        finish(client);
    });
    // Had both nodes added up all of both calls, each would have sent half of each call and received its result.
    let bytes = run.summary()["node_sum_bytes"].as_u64().unwrap() as usize;
    assert!((1..2 * 2 * 4 * a.len()).contains(&bytes), "{bytes}");
    assert!(!run.read("events.jsonl").contains("rolled back"));
}

#[test]
fn a_standby_has_the_publication_when_its_primary_dies() {
    let mut plan = plan(2, 1, 1);
    (plan.training.share, plan.cluster.replicas, plan.checkpoints.every) =
        (Some(ShareStrategy::Updates), 1, Cadence::Never);
    let mut run = Run::start(plan);

    run.workers(|mut client, _| {
        let is_replicated =
            |status: &Status| status.placement.iter().filter(|shard| shard.is_full).count() == 2;
        run.observe(is_replicated, async |_| {});
        client.publish(&[&[5.0; PARAMETERS]], Some(&[&bytes(0, 1001)])).unwrap();
        run.servers[1].lock().unwrap().kill();
        assert_eq!(fetch(&mut client), (5.0, bytes(0, 1001)));
        let mut values = [0.0; PARAMETERS];
        client.pull(&mut values).unwrap();
        client.push_pull_surely(&[&[1.0; PARAMETERS]], (client.batch(4, 0.5), None), &mut values).unwrap();
        assert_eq!(values, [4.0; PARAMETERS]);
        finish(client);
    });
    assert_eq!(run.summary()["steps"], 1);
}

#[test]
#[cfg(target_os = "linux")]
fn a_large_call_takes_little_of_a_servers_memory() {
    const ELEMENTS: usize = 30_000_000;
    let mut run = Run::start(plan(1, 2, 2));
    let peak_bytes = || {
        let status =
            fs::read_to_string(format!("/proc/{}/status", run.servers[0].lock().unwrap().id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        1024 * line.trim().trim_end_matches(" kB").parse::<usize>().unwrap()
    };
    run.workers(|mut client, rank| {
        step(&mut client).unwrap();
        let (before, own, mut out) = (peak_bytes(), vec![rank as f32; ELEMENTS], vec![0.0; ELEMENTS]);
        client.reduce(exact(&[&own], 1.0), &mut out, "averaging").unwrap();
        assert!(out.iter().all(|&mean| mean == 0.5));
        let growth = peak_bytes() - before;
        assert!(growth < 2 * ELEMENTS, "two contributions of {} bytes took {growth} bytes", 4 * ELEMENTS);
        finish(client);
    });
    run.summary();
}

#[test]
fn a_call_that_outlasts_the_lease_on_a_slow_link_loses_no_worker() {
    let mut plan = plan(1, 2, 2);
    (plan.heterogeneity.link_rate, plan.cluster.lease_s, plan.cluster.stall_deadline_s) =
        (Some(LinkRate(16_000_000)), 4, 4);
    let mut run = Run::start(plan);
    run.workers(|mut client, rank| {
        let (own, mut out, begun) = (vec![rank as f32; 4_000_000], vec![0.0; 4_000_000], Instant::now());
        client.reduce(exact(&[&own], 1.0), &mut out, "averaging").unwrap();
        assert!(out.iter().all(|&mean| mean == 0.5) && begun.elapsed() > Duration::from_secs(7));
        finish(client);
    });
    run.summary();
    assert!(!run.read("events.jsonl").contains("silent"));
}
