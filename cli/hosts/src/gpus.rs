//! Finds the GPUs that this machine's processes may use.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use nvml_wrapper::{Device, Nvml};

/// The variable that selects a process's GPUs.
pub(crate) const VARIABLE: &str = "CUDA_VISIBLE_DEVICES";
/// WSL 2 mounts the driver here, but not every distribution tells the dynamic linker.
const WSL_LIBRARY: &str = "/usr/lib/wsl/lib/libnvidia-ml.so.1";

/// Starting NVML takes seconds on a machine whose driver is not in persistence mode.
static OF_NVML: LazyLock<Vec<String>> = LazyLock::new(|| ask_nvml().unwrap_or_default());

/// The GPUs, as `CUDA_VISIBLE_DEVICES` names them.
pub(crate) fn visible(variable: impl Fn(&str) -> Option<OsString>) -> Vec<String> {
    match variable(VARIABLE) {
        Some(list) => parse(&list.to_string_lossy()),
        None if OF_NVML.is_empty() => ordinals(count_devices(Path::new("/"), variable)),
        None => OF_NVML.clone(),
    }
}

/// CUDA stops at the first entry that names no GPU, such as -1 or Slurm's `NoDevFiles`.
fn parse(list: &str) -> Vec<String> {
    let is_gpu = |name: &&str| name.parse::<u32>().is_ok() || name.starts_with("GPU-") || is_mig(name);
    list.split(',').map(str::trim).take_while(is_gpu).map(str::to_owned).collect()
}

/// Whether an entry of `CUDA_VISIBLE_DEVICES` names a MIG instance.
pub fn is_mig(name: &str) -> bool {
    name.starts_with("MIG-")
}

fn ordinals(count: usize) -> Vec<String> {
    (0..count).map(|gpu| gpu.to_string()).collect()
}

/// MIG instances have no ordinals, so all GPUs of a machine that uses MIG are named by their UUIDs.
fn ask_nvml() -> Option<Vec<String>> {
    let nvml = Nvml::init().or_else(|_| Nvml::builder().lib_path(WSL_LIBRARY.as_ref()).init()).ok()?;
    // The count includes the GPUs that a cgroup denies to this process.
    let gpus = Vec::from_iter((0..nvml.device_count().ok()?).flat_map(|index| nvml.device_by_index(index)));
    let uses_mig = |gpu: &Device<'_>| gpu.mig_mode().is_ok_and(|mode| mode.current != 0);
    if !gpus.iter().any(uses_mig) {
        return Some(ordinals(gpus.len()));
    }
    let mut names = Vec::new();
    for gpu in &gpus {
        if uses_mig(gpu) {
            let slots = 0..gpu.mig_device_count().unwrap_or(0);
            names.extend(slots.flat_map(|slot| gpu.mig_device_by_index(slot)?.uuid()));
        } else {
            names.extend(gpu.uuid());
        }
    }
    Some(names)
}

/// The number of NVIDIA's GPUs in a container without NVML, or else of AMD's, since ROCm also obeys
/// `CUDA_VISIBLE_DEVICES`. The drivers list all of the machine's GPUs, but a container has devices only for its own.
fn count_devices(root: &Path, variable: impl Fn(&str) -> Option<OsString>) -> usize {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_ends_at_its_first_invalid_entry() {
        let lists = ["", "-1", "NoDevFiles", "2, 0,-1,1", "GPU-8f,MIG-3a"];
        assert_eq!(lists.map(|list| parse(list).join(" ")), ["", "", "", "2 0", "GPU-8f MIG-3a"]);
    }

    #[test]
    fn a_container_has_only_the_gpus_whose_devices_it_sees() {
        let root = tempfile::tempdir().unwrap();
        for minor in 0..8 {
            let gpu = root.path().join(format!("proc/driver/nvidia/gpus/0000:1{minor}:00.0"));
            fs::create_dir_all(&gpu).unwrap();
            fs::write(gpu.join("information"), format!("Model: \t\t Test\nDevice Minor: \t {minor}\n"))
                .unwrap();
        }
        assert_eq!(count_devices(root.path(), |_| None), 0);
        fs::create_dir(root.path().join("dev")).unwrap();
        for name in ["nvidia4", "nvidia5", "nvidiactl"] {
            fs::write(root.path().join("dev").join(name), "").unwrap();
        }
        assert_eq!(count_devices(root.path(), |_| None), 2);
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
        assert_eq!(count_devices(root.path(), |_| None), 2);
        assert_eq!(
            count_devices(root.path(), |name| (name == "ROCR_VISIBLE_DEVICES").then(|| "1".into())),
            0
        );
    }
}
