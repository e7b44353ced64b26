"""The parts of Kubernetes and Docker Compose that deploy/ relies on, driven by the files themselves."""

import base64
import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import yaml
from tests.support.containers import COMMAND_TIMEOUT_S, DEPLOY, Container, Engine


def manifests(deploy: Path = DEPLOY) -> dict[tuple[str, str], dict[str, Any]]:
    """Return all Kubernetes objects of deploy/, by kind and name."""
    files = sorted((deploy / "kubernetes").rglob("*.yaml"))
    objects = [each for path in files for each in yaml.safe_load_all(path.read_text())]
    return {(each["kind"], each["metadata"]["name"]): each for each in objects}


class Kubernetes:
    """The Secrets and the volume claims of a cluster, and the creation of pods."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.objects = manifests()
        self.secrets: dict[str, dict[str, bytes]] = {}
        self.mounted_secrets: list[tuple[Path, dict[str, Any], int]] = []
        self.authority = engine.directory / "comity-secrets"

    def apply_secrets(self, *options: str) -> None:
        """Run create_secrets.py on the operator's machine, and store the Secrets that it prints."""
        command = [sys.executable, DEPLOY / "create_secrets.py", "kubernetes", "--authority", self.authority]
        for item in json.loads(subprocess.check_output([*command, *options]))["items"]:
            self.secrets[item["metadata"]["name"]] = {
                key: base64.b64decode(data) for key, data in item["data"].items()
            }
        for mounted in self.mounted_secrets:
            self.fill(*mounted)

    def fill(self, path: Path, source: dict[str, Any], group: int) -> None:
        """Bring a Secret's volume up to date, as kubelet does while the pod runs."""
        name = source["secretName"]
        files = self.secrets.get(name, {}) if source.get("optional") else self.secrets[name]
        if items := source.get("items"):
            present = [each for each in items if each["key"] in files or not source.get("optional")]
            files = {each["path"]: files[each["key"]] for each in present}
        for gone in {each.name for each in path.iterdir()} - files.keys():
            (path / gone).unlink()
        for key, data in files.items():
            draft = path / ".draft"
            draft.write_bytes(data)
            os.chown(draft, 0, group)
            draft.chmod(source["defaultMode"])
            draft.replace(path / key)

    def create_pod(self, kind: str, name: str, ordinal: int | None = None) -> Pod:
        """Create the pod of a Pod or a Deployment, or one pod of a StatefulSet, and start it."""
        spec = self.objects[kind, name]["spec"]
        pod_spec = spec["template"]["spec"] if "template" in spec else spec
        name += "" if ordinal is None else f"-{ordinal}"
        claims = [each["metadata"]["name"] for each in spec.get("volumeClaimTemplates", ())]
        volumes = [
            {"name": each, "persistentVolumeClaim": {"claimName": f"{each}-{name}"}} for each in claims
        ]
        pod = Pod(self, name, {**pod_spec, "volumes": [*pod_spec["volumes"], *volumes]})
        pod.host_name = f"{name}.{spec['serviceName']}" if "serviceName" in spec else ""
        return pod


class Pod:
    """A running pod with one container. Creating it runs its init containers."""

    def __init__(self, cluster: Kubernetes, name: str, spec: dict[str, Any]) -> None:
        self.cluster, self.engine, self.name, self.host_name = cluster, cluster.engine, name, ""
        self.sandbox = self.engine.sandbox()
        security = spec["securityContext"]
        self.user = f"{security['runAsUser']}:{security['runAsGroup']}"
        assert self.user == self.engine.image.user
        self.volumes = {each["name"]: self._volume(each, security["fsGroup"]) for each in spec["volumes"]}
        for each in spec.get("initContainers", ()):
            self.engine.output(self.sandbox, self._container(each))
        (self.spec,) = spec["containers"]
        self.process = self.engine.start(self.sandbox, self._container(self.spec))

    def _volume(self, volume: dict[str, Any], group: int) -> Path:
        if claim := volume.get("persistentVolumeClaim"):
            return self.engine.volume(claim["claimName"], (0, group), 0o2775)
        path = self.engine.volume(f"{self.sandbox.namespace}-{volume['name']}", (0, group), 0o2775)
        if secret := volume.get("secret"):
            self.cluster.mounted_secrets.append((path, secret, group))
            self.cluster.fill(path, secret, group)
        elif config_map := volume.get("configMap"):
            for key, text in self.cluster.objects["ConfigMap", config_map["name"]]["data"].items():
                (path / key).write_text(text)
        return path

    def _container(self, spec: dict[str, Any]) -> Container:
        environment = {}
        for source in spec.get("envFrom", ()):
            if "configMapRef" in source:
                environment |= self.cluster.objects["ConfigMap", source["configMapRef"]["name"]]["data"]
            elif (name := source["secretRef"]["name"]) in self.cluster.secrets or not source["secretRef"].get(
                "optional"
            ):
                environment |= {key: data.decode() for key, data in self.cluster.secrets[name].items()}
        for variable in spec.get("env", ()):
            match variable:
                case {"value": value}:
                    environment[variable["name"]] = value
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    environment[variable["name"]] = self.name
                case _:
                    source = variable["valueFrom"]["secretKeyRef"]
                    secret = self.cluster.secrets[source["name"]]
                    environment[variable["name"]] = secret[source["key"]].decode()
        mounts = {
            each["mountPath"]: (self.volumes[each["name"]], each.get("readOnly", False))
            for each in spec["volumeMounts"]
        }
        words = [*spec.get("command", self.engine.image.entrypoint), *spec.get("args", ())]
        expanded = [
            re.sub(r"\$\((\w+)\)", lambda found: environment.get(found[1], found[0]), each) for each in words
        ]
        is_read_only = spec["securityContext"].get("readOnlyRootFilesystem", False)
        return Container(expanded, environment, mounts, self.user, is_read_only)

    def _inside(self, command: tuple[str, ...]) -> Container:
        return replace(self._container(self.spec), command=command, inside=self.process)

    def publish_name(self) -> None:
        """Make the pod's name in the headless Service resolve to its address."""
        self.engine.publish(self.host_name, self.sandbox.address)

    def restart_if_exited(self) -> None:
        """Start the container again if it has exited, as kubelet does."""
        if self.process.poll() is not None:
            self.process = self.engine.start(self.sandbox, self._container(self.spec))

    def exec(self, *command: str) -> str:
        """Run a command that must succeed, as `kubectl exec` does, and return its output."""
        return self.engine.output(self.sandbox, self._inside(command))

    def succeeds(self, *command: str) -> bool:
        """Return whether a command succeeds in the pod."""
        return not self.engine.run(self.sandbox, self._inside(command)).returncode

    def status(self, probe: str, path: str = "") -> int:
        """Return the HTTP status for a probe of the manifest, or for the same request to another path."""
        request, timeout_s = self.spec[probe]["httpGet"], self.spec[probe].get("timeoutSeconds", 1)
        (port,) = (each["containerPort"] for each in self.spec["ports"] if each["name"] == request["port"])
        scheme = request.get("scheme", "HTTP").lower()
        return self.engine.http_status(self.sandbox, scheme, port, path or request["path"], timeout_s)

    def passes(self, probe: str) -> bool:
        """Run a probe of the manifest once."""
        if "exec" in self.spec[probe]:
            return self.succeeds(*self.spec[probe]["exec"]["command"])
        return self.status(probe) == 200

    def delete(self) -> None:
        """Stop the pod gracefully. Its name keeps resolving to the old address, as in a DNS cache."""
        self.process.terminate()
        assert self.process.wait(COMMAND_TIMEOUT_S) == 0
        self.engine.disconnect(self.sandbox)

    def crash(self) -> None:
        """Lose the pod's machine: its connections are not even reset."""
        self.engine.disconnect(self.sandbox)
        self.process.kill()
        self.process.wait()


class Compose:
    """The services of compose.yaml."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.load()
        self.sandboxes = {name: engine.sandbox() for name in self.services}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def load(self, text: str = "", **variables: str) -> None:
        """Read the file, or an edited `text` of it, with these variables for the commands that follow."""

        def expand(found: re.Match[str]) -> str:
            if not found[1]:
                return "$"
            return variables.get(found[1], "") if found[2] else variables[found[1]]

        variables["COMPOSE_PROJECT_NAME"] = "comity"
        text = text or (DEPLOY / "compose.yaml").read_text()
        file = yaml.safe_load(re.sub(r"\$\$|\$\{(\w+)(:-)?\}", expand, text))
        self.services = file["services"]
        self.volume_names = {
            key: each["name"].removeprefix("comity_") for key, each in file["volumes"].items() if each
        }

    def _container(
        self, name: str, command: tuple[str, ...] = (), volumes: tuple[str, ...] = ()
    ) -> Container:
        service, image, mounts = self.services[name], self.engine.image, {}
        for mount in (*service["volumes"], *volumes):
            if mount == "/tmp":  # An anonymous volume, which gets the mode of the image's directory.
                mounts[mount] = (self.engine.volume(f"{name}-tmp", (0, 0), 0o1777), False)
                continue
            volume, path, *flags = mount.split(":")
            # A new volume gets the owner of its mount point in the image.
            owner = self.engine.user_id if path in image.own_directories else 0
            mounts[path] = (
                self.engine.volume(self.volume_names.get(volume, volume), (owner, owner), 0o750),
                flags == ["ro"],
            )
        default = service.get("command", [] if "entrypoint" in service else image.command)
        words = [*service.get("entrypoint", image.entrypoint), *(command or default)]
        return Container(words, service["environment"], mounts, has_read_only_root=service["read_only"])

    def start(self, name: str, *volumes: str, command: tuple[str, ...] = ()) -> subprocess.Popen[bytes]:
        """Start a service at a new address, and publish its name."""
        self.engine.disconnect(self.sandboxes[name])
        sandbox = self.sandboxes[name] = self.engine.sandbox()
        self.engine.publish(name, sandbox.address)
        self.processes[name] = self.engine.start(sandbox, self._container(name, command, volumes))
        return self.processes[name]

    def run(self, name: str, *command: str, entrypoint: str = "") -> str:
        """Run a service that must succeed, as `docker compose run` does, and return its output."""
        container = self._container(name, command)
        if entrypoint:
            container.command = [entrypoint, *command]
        return self.engine.output(self.sandboxes[name], container)

    def is_healthy(self, name: str) -> bool:
        """Run the health check of a service, or else that of the image, once."""
        _, *check = (
            self.services[name].get("healthcheck", {}).get("test", ["CMD", *self.engine.image.health_check])
        )
        return not self.engine.run(
            self.sandboxes[name], replace(self._container(name), command=check)
        ).returncode
