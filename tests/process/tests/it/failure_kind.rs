//! The kind of a failure reaches the summary, so that no program has to read its message.

use std::time::Duration;

use windlass_common::exit::FailureKind;
use windlass_common::records::Summary;
use windlass_process_tests::{summary, train};

#[test]
fn a_loss_that_is_not_finite_is_recorded_as_divergence() {
    let modes = [
        ("--mode sync --lr 1e6", "`--lr`"),
        ("--mode async --in-flight 2 --lr 1e6", "`--lr`"),
        ("--mode fedavg --clients 4 --local-steps 20 --rounds 5 --local-lr 1e6", "`--local-lr`"),
    ];
    for (mode, flag) in modes {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path().join("run");
        let running = train(&run, &format!("{mode} --model 2nn --workers 2 --servers 1"));
        running.end(Duration::from_secs(120)).failed(5, &["training diverged", flag]);
        let summary: Summary = serde_json::from_value(summary(&run)).unwrap();
        assert_eq!((summary.completed, summary.failure_kind), (false, Some(FailureKind::Diverged)), "{mode}");
    }
}
