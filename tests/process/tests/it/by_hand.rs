//! The programs started by hand, in any order, with the fewest flags.

use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use windlass_process_tests::by_hand::ByHand;
use windlass_process_tests::{
    Running, mnist, model, program, reserve_address, start, start_with, summary, text, until,
};

#[test]
fn workers_first_then_servers_gives_the_same_bits_as_the_launcher() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let within = Duration::from_secs(120);
    let data = mnist();
    let flags =
        format!("--model softmax --servers 2 --workers 2 --epochs 0.5 --seed 5 --data {}", text(&data));
    let windlass = |arguments: &str| {
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        start("windlass", &arguments, path)
    };
    windlass("identities --out ids --servers 2 --workers 2").end(within).well();
    windlass(&format!("plan {flags} --name by-hand --out plan.toml")).end(within).well();
    let coordinator = reserve_address().to_string();
    // Workers have their identity in the environment, and all servers the same command but for where they listen.
    let worker = |n: usize| -> Running {
        let identity = std::fs::read_to_string(path.join(format!("ids/worker-{n}.pem"))).unwrap();
        let environment = [("WINDLASS_IDENTITY", identity.as_str())];
        start_with(&environment, "windlass-worker", &["--coordinator", &coordinator], path)
    };
    let server = |n: usize, listen: &str| -> Running {
        let identity = format!("ids/server-{n}.pem");
        let own = ["--identity", &identity, "--listen", listen];
        let common = ["--plan", "plan.toml", "--coordinator", &coordinator, "--resume=auto"];
        start("windlass-ps", &[&own[..], &common[..]].concat(), path)
    };
    let first = worker(1);
    let shard_server = server(1, "127.0.0.1:0");
    let coordinator_server = server(0, &coordinator);
    let second = worker(0);
    for running in [first, second, shard_server, coordinator_server] {
        running.end(within).well();
    }
    let again = server(0, &coordinator).end(within).well();
    assert!(again.stderr.contains("holds a complete run"), "{}", again.stderr);
    let by_hand = path.join("runs/by-hand");
    assert_eq!(summary(&by_hand)["completed"], true);
    let scored = windlass("eval runs/by-hand").end(within).well();
    assert!(scored.stdout.contains("accuracy"), "{}", scored.stdout);

    let launched = path.join("launched");
    windlass(&format!("train --quiet {flags} --run-dir {}", text(&launched))).end(within).well();
    assert_eq!(model(&by_hand), model(&launched));
}

#[test]
fn async_leaves_a_killed_worker_its_part_of_the_steps() {
    // Worker 0 could take all 200 steps before the lease expires.
    let flags = "--mode async --model softmax --batch-size 30 --epochs 0.1 --step-time const:15ms --lease 4";
    let mut run = ByHand::start(1, 2, flags, None);
    run.pushes(4);
    run.signal(1, Signal::KILL);
    run.wait_for_log("no heartbeat");
    run.restart(1);
    let steps = run.finish().steps(1);
    assert!(steps >= 20, "worker 1 took {steps} steps after its restart");
}

#[test]
fn a_run_completes_although_nobody_reads_its_output() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    for arguments in [
        "identities --out ids --servers 1 --workers 1",
        "plan --model softmax --servers 1 --workers 1 --epochs 0.1 --name run --out plan.toml",
    ] {
        start("windlass", &arguments.split(' ').collect::<Vec<_>>(), path)
            .end(Duration::from_secs(60))
            .well();
    }
    let address = reserve_address();
    let start_unread = |name: &str, arguments: &str| {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = Command::new(program(name));
        command.args(arguments.split(' ')).current_dir(path);
        command.stdout(closed.try_clone().unwrap()).stderr(closed).spawn().unwrap()
    };
    let server = format!("--identity ids/server-0.pem --listen {address} --plan plan.toml --resume=auto");
    let worker = format!("--identity ids/worker-0.pem --coordinator {address}");
    let running = [start_unread("windlass-ps", &server), start_unread("windlass-worker", &worker)];
    let codes =
        running.map(|mut process| until("the process has ended", || process.try_wait().unwrap()).code());
    assert_eq!(codes, [Some(0); 2]);
    assert_eq!(summary(&path.join("runs/run"))["completed"], true);
    assert!(start_unread("windlass-ps", &server).wait().unwrap().success(), "there is nothing left to do");
}

#[test]
fn a_training_in_an_empty_folder_has_its_data_in_the_program() {
    let folder = tempfile::tempdir().unwrap();
    let within = Duration::from_secs(60);
    let windlass = |arguments: &str| {
        start("windlass", &arguments.split(' ').collect::<Vec<_>>(), folder.path()).end(within).well()
    };
    windlass("train -q --model softmax --servers 1 --workers 1 --epochs 0.1 --name run");
    let here = windlass("eval runs/run").stdout;
    assert!(here.contains("of 10000 examples"), "{here}");
    assert_eq!(windlass(&format!("eval runs/run --data {}", text(&mnist()))).stdout, here);
}
