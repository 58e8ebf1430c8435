//! Describes the machine that this process runs on.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use windlass_common::plan::Plan;
use windlass_common::records::Machine;
use windlass_process::remark_once;
use windlass_runs::evaluation::scorer::all_cores;
use windlass_transport::Limits;

/// What a machine offers to the processes of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Hardware {
    pub machine: Machine,
    pub gpus: Vec<String>,
    /// Whether the user has set the number of threads.
    pub has_thread_count: bool,
    /// The largest receive buffer that a socket can have, if the system reports it.
    socket_buffer_max: Option<u64>,
}

impl Hardware {
    /// The GPUs that a process may use, as a comma-separated list.
    pub const GPUS_VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
    /// The number of threads that numerical libraries use.
    pub const THREADS_VARIABLE: &str = "OMP_NUM_THREADS";

    pub fn here() -> Self {
        Self::with_environment(|name| std::env::var_os(name))
    }

    /// The files that this reads exist only on Linux.
    pub(super) fn with_environment(variable: impl Fn(&str) -> Option<OsString>) -> Self {
        let read = |file| fs::read_to_string(file).unwrap_or_default();
        let info = read("/proc/cpuinfo");
        let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
        let cpu = model.map_or(std::env::consts::ARCH, |(_, name)| name.trim()).to_owned();
        Self {
            machine: Machine { cpu, cores: all_cores() as u32 },
            gpus: match variable(Self::GPUS_VARIABLE) {
                Some(list) => list.to_string_lossy().split(',').map(str::to_owned).collect(),
                None => (0..usable_gpus(Path::new("/"), &variable)).map(|gpu| gpu.to_string()).collect(),
            },
            has_thread_count: variable(Self::THREADS_VARIABLE).is_some(),
            socket_buffer_max: read("/proc/sys/net/core/rmem_max").trim().parse().ok(),
        }
    }

    /// Whether one copy of a model can overflow a socket, although a larger buffer would hold more of it.
    fn has_small_buffers(&self, model_bytes: u64) -> bool {
        self.socket_buffer_max
            .is_some_and(|max| max < model_bytes.min(Limits::default().socket_buffer as u64))
    }
}

/// The number of GPUs that CUDA finds, or else ROCm, which also obeys `CUDA_VISIBLE_DEVICES`. The drivers list all of
/// the machine's GPUs, but a container has devices only for its own.
fn usable_gpus(root: &Path, variable: impl Fn(&str) -> Option<OsString>) -> usize {
    let listed = |directory: &str| fs::read_dir(root.join(directory)).into_iter().flatten().flatten();
    let has_device = |description: PathBuf, minor_key: &str, device: &str| {
        let text = fs::read_to_string(description).ok()?;
        let minor = text.lines().find_map(|line| line.strip_prefix(minor_key))?;
        Some(root.join(format!("{device}{}", minor.trim())).exists())
    };
    let of_nvidia = listed("proc/driver/nvidia/gpus")
        .filter(|gpu| {
            has_device(gpu.path().join("information"), "Device Minor:", "dev/nvidia") != Some(false)
        })
        .count();
    // ROCm's own variables renumber the GPUs or take precedence, so a user who sets them also assigns the GPUs.
    if of_nvidia > 0
        || ["ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"].into_iter().any(|name| variable(name).is_some())
    {
        return of_nvidia;
    }
    // These nodes include the CPUs, which have no such device.
    listed("sys/class/kfd/kfd/topology/nodes")
        .filter(|node| {
            has_device(node.path().join("properties"), "drm_render_minor", "dev/dri/renderD") == Some(true)
        })
        .count()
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
    fn a_container_has_only_the_gpus_whose_devices_it_sees() {
        let root = tempfile::tempdir().unwrap();
        for minor in 0..8 {
            let gpu = root.path().join(format!("proc/driver/nvidia/gpus/0000:1{minor}:00.0"));
            fs::create_dir_all(&gpu).unwrap();
            fs::write(gpu.join("information"), format!("Model: \t\t Test\nDevice Minor: \t {minor}\n"))
                .unwrap();
        }
        assert_eq!(usable_gpus(root.path(), |_| None), 0);
        fs::create_dir(root.path().join("dev")).unwrap();
        for name in ["nvidia4", "nvidia5", "nvidiactl"] {
            fs::write(root.path().join("dev").join(name), "").unwrap();
        }
        assert_eq!(usable_gpus(root.path(), |_| None), 2);
    }

    #[test]
    fn amd_gpus_count_unless_the_user_selects_them() {
        let root = tempfile::tempdir().unwrap();
        for (node, minor) in [0, 128, 129, 130].into_iter().enumerate() {
            let node = root.path().join(format!("sys/class/kfd/kfd/topology/nodes/{node}"));
            fs::create_dir_all(&node).unwrap();
            fs::write(node.join("properties"), format!("domain 0\ndrm_render_minor {minor}\n")).unwrap();
        }
        fs::create_dir_all(root.path().join("dev/dri")).unwrap();
        for name in ["renderD129", "renderD130", "card0"] {
            fs::write(root.path().join("dev/dri").join(name), "").unwrap();
        }
        assert_eq!(usable_gpus(root.path(), |_| None), 2);
        assert_eq!(usable_gpus(root.path(), |name| (name == "ROCR_VISIBLE_DEVICES").then(|| "1".into())), 0);
    }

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
