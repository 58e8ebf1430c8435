//! Marks this process as a non-interactive compute job for the operating system's scheduler.

/// Switches the calling thread to Linux's `SCHED_BATCH` policy (see sched(7)), under which a waking thread
/// does not preempt a running one. Threads started from it afterward inherit the policy.
///
/// When workers and servers share cores, a sender can then write all of its datagrams before the receiver
/// reads them as a batch, instead of one at a time. Does nothing if the process already has a non-default
/// policy, or the system has no such policy.
pub(crate) fn enable_batch_scheduling() {
    #[cfg(target_os = "linux")]
    {
        use preempt_rt::sched::{Pid, Scheduler, SchedulerParams, get_scheduler, set_scheduler};

        let own = Pid::current_thread();
        if matches!(get_scheduler(own), Ok(Scheduler::SCHED_NORMAL)) {
            // A failure affects only performance.
            let _ = set_scheduler(own, Scheduler::SCHED_BATCH, SchedulerParams { priority: 0 });
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use preempt_rt::sched::{Pid, Scheduler, get_scheduler};

    #[test]
    fn later_threads_inherit_batch_scheduling() {
        let policy = || get_scheduler(Pid::current_thread()).unwrap();
        let found = std::thread::spawn(move || {
            super::enable_batch_scheduling();
            (policy(), std::thread::spawn(policy).join().unwrap())
        });
        assert_eq!(found.join().unwrap(), (Scheduler::SCHED_BATCH, Scheduler::SCHED_BATCH));
    }
}
