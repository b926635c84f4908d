"""Unpacked container images, and a minimal runtime for them."""

import json
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
ETCD_IMAGE = "registry.k8s.io/etcd:3"
# The directory of an image in a host's `/run/images`, by repository.
DIRECTORIES = {
    "registry.example.com/kontiki": "kontiki",
    "registry.example.com/kontiki/etcd": "kontiki",
    "registry.k8s.io/etcd": "etcd",
    "registry.k8s.io/kube-apiserver": "kube-apiserver",
    "busybox": "busybox",
}


def unpack_release(binary: Path, image: Path) -> None:
    """Builds Kontiki's image as a release does, and extracts its files and settings."""
    image.mkdir()
    subprocess.run([REPOSITORY / "packaging/image/build", binary, image / "oci.tar"], check=True)
    subprocess.run(["tar", "-xf", "oci.tar"], cwd=image, check=True)

    def blob(descriptor: dict[str, str]) -> Path:
        return image / "blobs" / descriptor["digest"].replace(":", "/")

    manifest = json.loads(blob(json.loads((image / "index.json").read_text())["manifests"][0]).read_text())
    shutil.copy(blob(manifest["config"]), image / "config.json")
    (image / "rootfs").mkdir()
    for layer in manifest["layers"]:
        subprocess.run(["tar", "--numeric-owner", "-xf", blob(layer)], cwd=image / "rootfs", check=True)


def assemble(programs: Iterable[Path], image: Path) -> None:
    """Creates a stand-in for a third party's image. It runs the first program as root."""
    commands = {f"/usr/local/bin/{program.name}": program for program in programs}
    # The shell adds the dynamic loader, which ldd omits for a program without libraries.
    ldd = subprocess.run(["ldd", "/bin/sh", *commands.values()], capture_output=True, text=True, check=False).stdout
    # Without ld.so.cache, the loader finds a library only in a default directory.
    libraries = {
        path if path.startswith(("/lib", "/usr/lib")) else f"/usr/lib/{Path(path).name}": Path(path)
        for path in re.findall(r"(/\S+) \(0x", ldd)
    }
    for path, source in (commands | libraries).items():
        subprocess.run(["install", "-D", source, f"{image}/rootfs{path}"], check=True)
    config = {"Env": ["PATH=/usr/local/bin"], "Cmd": list(commands)[:1], "User": "0:0"}
    (image / "config.json").write_text(json.dumps({"config": config}))


def locate(image: str) -> Path:
    return Path("/run/images", DIRECTORIES[image.split(":")[0]])


@dataclass
class Container:
    """Settings that are empty default to those of the image."""

    image: str
    entrypoint: list[str] = field(default_factory=list)
    arguments: list[str] = field(default_factory=list)
    user: str = ""
    environment: dict[str, str] = field(default_factory=dict)
    volumes: list[str] = field(default_factory=list)  # SOURCE:TARGET[:ro]
    network: str = ""  # a named namespace, instead of the host's

    def command(self) -> list[str]:
        """The command that becomes the container's process. Only writes to volumes persist."""
        image = locate(self.image)
        config = json.loads((image / "config.json").read_text())["config"]
        if self.entrypoint:
            process = self.entrypoint + self.arguments
        else:
            process = config.get("Entrypoint", []) + (self.arguments or config["Cmd"])
        script = [
            "mount -t tmpfs none /run/container; cd /run/container; mkdir upper work root",
            f"mount -t overlay none -o lowerdir={image}/rootfs,upperdir=upper,workdir=work root",
            "install -d -m 1777 root/dev/shm",
        ]
        for volume in [*(f"{path}:{path}" for path in ("/proc", "/dev/null", "/dev/urandom", "/etc/hosts")), *self.volumes]:
            source, target, *options = volume.split(":")
            create = ["mkdir", "-p"] if Path(source).is_dir() else ["install", "-D", "/dev/null"]
            script.append(shlex.join([*create, f"root{target}"]))
            script.append(shlex.join(["mount", "-o", ",".join(["bind", *options]), source, f"root{target}"]))
        variables = config["Env"] + [f"{name}={value}" for name, value in self.environment.items()]
        chroot = [str(shutil.which("chroot")), f"--userspec={self.user or config['User']}", "--groups=", "root"]
        script.append(shlex.join(["exec", "env", "-i", *variables, *chroot, *process]))
        network = ["nsenter", f"--net=/run/netns/{self.network}"] if self.network else []
        return [*network, "unshare", "--mount", "sh", "-ec", "\n".join(script)]
