//! Describes the machine that this process runs on.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use windlass_common::plan::Plan;
use windlass_common::records::Machine;
use windlass_process::remark_once;
use windlass_runs::evaluation::scorer::all_cores;
use windlass_transport::Limits;

use crate::gpus;

/// What a machine offers to the processes of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hardware {
    pub machine: Machine,
    pub gpus: Vec<String>,
    /// Those of the variables below that the user has set.
    user_variables: Vec<String>,
    /// The largest receive buffer that a socket can have, if the system reports it.
    socket_buffer_max: Option<u64>,
}

impl Hardware {
    /// The GPUs that a process may use, as a comma-separated list.
    pub const GPUS_VARIABLE: &str = gpus::VARIABLE;
    /// The number of threads that numerical libraries use.
    pub const THREADS_VARIABLE: &str = "OMP_NUM_THREADS";
    /// Whether JAX reserves most of a GPU's memory when it starts.
    pub const JAX_MEMORY_VARIABLE: &str = "XLA_PYTHON_CLIENT_PREALLOCATE";
    /// Whether TensorFlow allocates a GPU's memory as needed, instead of all of it when it starts.
    pub const TENSORFLOW_MEMORY_VARIABLE: &str = "TF_FORCE_GPU_ALLOW_GROWTH";

    pub fn here() -> Self {
        Self::with_environment(|name| std::env::var_os(name))
    }

    /// The CPU of this machine. Unlike [`Self::here`], this does not wait for a GPU's driver.
    pub fn machine_here() -> Machine {
        let info = read("/proc/cpuinfo");
        let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        let cpu = model.map_or(std::env::consts::ARCH, |(_, name)| name.trim()).to_owned();
        Machine { cpu, cores: all_cores() as u32 }
    }

    pub(super) fn with_environment(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let names = [Self::THREADS_VARIABLE, Self::JAX_MEMORY_VARIABLE, Self::TENSORFLOW_MEMORY_VARIABLE];
        let set = names.into_iter().filter(|name| variable(name).is_some());
        Self {
            machine: Self::machine_here(),
            gpus: gpus::visible(&variable),
            user_variables: set.map(str::to_owned).collect(),
            socket_buffer_max: read("/proc/sys/net/core/rmem_max").trim().parse().ok(),
        }
    }

    /// Whether the user has set this variable for the threads or for a GPU's memory.
    pub fn is_set_by_user(&self, name: &str) -> bool {
        self.user_variables.iter().any(|set| set == name)
    }

    /// Whether one copy of a model can overflow a socket, although a larger buffer would hold more of it.
    fn has_small_buffers(&self, model_bytes: u64) -> bool {
        self.socket_buffer_max
            .is_some_and(|max| max < model_bytes.min(Limits::default().socket_buffer as u64))
    }
}

/// Reads a file that exists only on Linux.
fn read(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// Names the hosts whose socket buffers are too small for this plan's model.
pub fn note_small_buffers<'a>(plan: &Plan, hosts: impl IntoIterator<Item = (&'a str, &'a Hardware)>) {
    let model_bytes = 4 * plan.layout().map_or(0, |layout| layout.total());
    let small = hosts.into_iter().filter(|(_, hardware)| hardware.has_small_buffers(model_bytes));
    let (names, wanted) = (Vec::from_iter(small.map(|(name, _)| name)), Limits::default().socket_buffer);
    if !names.is_empty() {
        remark_once(&format!(
            "note: the socket buffers of {} are smaller than the model, which limits the throughput on a fast network\n\
             hint: run `sudo sysctl -w net.core.rmem_max={wanted} net.core.wmem_max={wanted}` there",
            names.join(", ")
        ));
    }
}

/// The name of this machine.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn host_and_port(host: &str, port: u16) -> String {
    host.parse().map_or_else(|_| format!("{host}:{port}"), |ip| SocketAddr::new(ip, port).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_buffers_of_linux_are_small_only_for_a_larger_model() {
        let is_small = |(max, model)| {
            Hardware { socket_buffer_max: Some(max), ..Hardware::here() }.has_small_buffers(model)
        };
        assert_eq!(
            [(212_992, 800_000), (212_992, 30_000), (4 << 20, 1 << 30)].map(is_small),
            [true, false, false]
        );
    }
}
