"""Validates the manifests in examples/kubernetes and runs their pods, without Kubernetes.

Jobs are validated against the strict Kubernetes schema, and the JobSet against Kubeflow's client models.
The pods run on the nodes of cluster.sh, with the host names, variables and mounts that they would have.
The first pod is evicted during training. It and any other pod that fails restart at a new address.

This file is not called kubernetes.py, because Ray would import it instead of the `kubernetes` package.
"""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import kubernetes_validate
import yaml
from kubeflow_trainer_api import models

REPOSITORY = Path(__file__).parents[2]
# The slow links stretch the run to about 7 s.
TRAINING = ["--model=softmax", "--epochs=1", "--link-rate=20mbit", f"--data={REPOSITORY}/data/mnist"]


@dataclass
class Pod:
    """A pod on node n1, n2 or n3."""

    name: str
    index: int
    job: dict[str, Any]
    node: int
    restarts: int = 0
    process: subprocess.Popen[bytes] | None = None

    @property
    def address(self) -> str:
        return f"10.78.0.{10 * (self.restarts + 1) + self.node}"

    def start(self, volumes: dict[str, Path]) -> None:
        (container,) = self.job["template"]["spec"]["containers"]
        fields = {"status.podIP": self.address, "requests.cpu": container["resources"]["requests"]["cpu"]}
        variables = {"JOB_COMPLETION_INDEX": str(self.index)}
        for entry in container.get("env", []):
            (reference,) = entry["valueFrom"].values()
            variables[entry["name"]] = fields[reference.get("fieldPath") or reference["resource"]]

        def expanded(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        script = [
            f"hostname {self.name}",
            "ip address flush dev eth0 scope global",
            f"ip address add {self.address}/24 dev eth0",
            "mount -t tmpfs none /mnt",
        ]
        for mount in container["volumeMounts"]:
            source = volumes[mount["name"]] / expanded(mount.get("subPathExpr", mount.get("subPath", "")))
            target = mount["mountPath"]
            script.append(f"mkdir -p {target}" if source.is_dir() else f"touch {target}")
            script.append(f"mount --bind {source} {target}")
        command = ["nsenter", f"--net=/run/hosts/n{self.node}.net"]
        command += ["unshare", "--mount", "--uts", "--pid", "--fork", "--mount-proc"]
        command += ["sh", "-ec", "\n".join([*script, 'exec "$@"']), "sh"]
        command += map(expanded, container["command"] + container.get("args", []))
        self.process = subprocess.Popen(command, env=os.environ | variables)

    def evict(self) -> None:
        assert self.process
        subprocess.run(["pkill", "-TERM", "--parent", str(self.process.pid)], check=True)


def unknown(given: Any, kept: Any, path: str = "") -> Iterator[str]:
    """Yields the fields that the model dropped because it does not know them."""
    if isinstance(given, dict):
        for name, value in given.items():
            if name in (kept or {}):
                yield from unknown(value, kept[name], f"{path}.{name}")
            else:
                yield f"{path}.{name}"
    elif isinstance(given, list):
        for place, value in enumerate(given):
            yield from unknown(value, kept[place], f"{path}[{place}]")


def jobs(manifest: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Validates all jobs, and returns their specs by the prefix of their pods' names."""
    name = manifest["metadata"]["name"]
    found = {name: manifest["spec"]}
    if manifest["kind"] == "JobSet":
        kept = models.JobsetV1alpha2JobSet.from_dict(manifest).to_dict()
        if fields := list(unknown(manifest, kept)):
            sys.exit(f"error: unknown JobSet fields: {', '.join(fields)}")
        found = {
            f"{name}-{job['name']}-0": job["template"]["spec"] for job in manifest["spec"]["replicatedJobs"]
        }
    for name, spec in found.items():
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
        kubernetes_validate.validate(job, "1.34", strict=True)
    return found


def write_names(pods: list[Pod], domain: str) -> None:
    """Makes the pods' names resolvable on all nodes, as the JobSet's service does."""
    with open("/etc/hosts", "w") as names:
        names.write("127.0.0.1 localhost\n")
        names.writelines(f"{pod.address} {pod.name}.{domain} {pod.name}\n" for pod in pods)


def run(manifest: dict[str, Any], volumes: dict[str, Path]) -> None:
    """Runs all pods until each has exited with code 0."""
    pods: list[Pod] = []
    for prefix, job in jobs(manifest).items():
        pods += [Pod(f"{prefix}-{n}", n, job, len(pods) + 1 + n) for n in range(job["completions"])]
    write_names(pods, manifest["metadata"]["name"])
    for pod in pods:
        pod.start(volumes)
    events = volumes["runs"] / "digits/events.jsonl"
    is_evicted = False
    while any(pod.process and pod.process.poll() != 0 for pod in pods):
        time.sleep(0.1)
        if not is_evicted and events.exists() and events.read_text().count('"applied"') > 200:
            pods[0].evict()
            is_evicted = True
        for pod in pods:
            code = pod.process and pod.process.poll()
            if not code:
                continue
            print(f"{pod.name} exited with code {code}", flush=True)
            rules = pod.job["podFailurePolicy"]["rules"]
            if pod.restarts > 3 or any(
                code in rule.get("onExitCodes", {}).get("values", []) for rule in rules
            ):
                sys.exit(f"error: {pod.name} failed permanently")
            pod.restarts += 1
            write_names(pods, manifest["metadata"]["name"])
            pod.start(volumes)
    assert is_evicted and (events.parent / "model.safetensors").exists()


def main() -> None:
    for name in "jobset.yaml", "job.yaml":
        print(f"== {name}", flush=True)
        manifest = yaml.safe_load((REPOSITORY / "examples/kubernetes" / name).read_text())
        directory = Path(name).with_suffix("").absolute()
        volumes = {volume: directory / volume for volume in ("identities", "plan", "runs", "shm")}
        volumes["mnist"] = REPOSITORY / "data/mnist"
        for volume in "plan", "runs", "shm":
            volumes[volume].mkdir(parents=True)
        if name == "job.yaml":
            manifest["spec"]["template"]["spec"]["containers"][0]["args"] = TRAINING
        else:
            cluster = ["--servers=1", "--workers=2"]
            subprocess.run(["windlass", "identities", f"--out={volumes['identities']}", *cluster], check=True)
            plan = [f"--out={volumes['plan']}/plan.toml", "--rejoin-timeout=600", *cluster, *TRAINING]
            subprocess.run(["windlass", "plan", *plan], check=True, stdout=subprocess.DEVNULL)
        run(manifest, volumes)


main()
