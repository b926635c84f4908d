"""Each default directory of etcd's, Bitnami's and Kontiki's image, when it is new and when it has data."""

from dataclasses import dataclass

import pytest

from compose import Project
from hosts import Boot, CommandError, Host
from manual import settings

IMAGE = settings("Adopt one member")["image"]
VOLUME = "/var/lib/etcd/etcd1"
# Docker creates this for the image's VOLUME instruction.
ANONYMOUS = "/var/lib/etcd/anonymous"
URLS = {"ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379", "ETCD_ADVERTISE_CLIENT_URLS": "http://etcd1:2379"}
ADOPT = {"KONTIKI_ADOPT_ETCD": "true"}


@dataclass
class Layout:
    mount: str
    directory: str  # the one that the previous image uses
    flags: tuple[str, ...] = ()

    def volumes(self) -> list[str]:
        anonymous = [] if self.mount == "/var/lib/kontiki" else [f"{ANONYMOUS}:/var/lib/kontiki"]
        return [f"{VOLUME}:{self.mount}", *anonymous]


LAYOUTS = {
    "etcd": Layout("/var/lib/etcd", "/var/lib/etcd/default.etcd"),
    "relative": Layout("/var/lib/etcd", "/var/lib/etcd/data", ("--data-dir=data",)),
    "root": Layout("/default.etcd", "/default.etcd"),
    "bitnami": Layout("/bitnami/etcd", "/bitnami/etcd/data"),
    "kontiki": Layout("/var/lib/kontiki", "/var/lib/kontiki/data"),
}


def new_project(boot: Boot, volumes: list[str]) -> tuple[Host, Project]:
    [host] = boot(1)
    project = Project(host)
    host.run(f"mkdir {ANONYMOUS}")
    project.edit(user="0:0", volumes=volumes, environment=URLS)
    return host, project


def replace_container(host: Host, project: Project, image: str, command: list[str]) -> None:
    """Only the named volume outlives the previous container."""
    host.run(f"docker compose stop --timeout 60 etcd1; test -z \"$(ls {ANONYMOUS})\"")
    project.up(image=image, command=command)
    host.retry("etcdctl endpoint health")


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize("contents", ["new", "etcd", "kontiki"])
def test_the_data_is_found_and_stays_on_the_volume(boot: Boot, layout: Layout, contents: str) -> None:
    host, project = new_project(boot, layout.volumes())
    if contents != "new":
        image = IMAGE if contents == "kontiki" else project.services["etcd1"]["image"]
        replace_container(host, project, image, ["etcd", f"--data-dir={layout.directory}"])
        host.run("etcdctl put before 1")
    project.edit(environment=ADOPT if contents == "etcd" else {})
    replace_container(host, project, IMAGE, ["serve", *layout.flags])
    host.run("etcdctl put after 1")
    assert f"directory is {layout.directory}, and contains Kontiki's data" in host.run(
        f"docker compose exec etcd1 kontiki preflight -- {' '.join(layout.flags)}"
    )
    replace_container(host, project, IMAGE, ["etcd", *layout.flags])
    keys = host.run("etcdctl get '' --prefix --keys-only").split()
    assert keys == (["after"] if contents == "new" else ["after", "before"])


def test_data_that_an_earlier_release_has_put_beside_an_empty_volume_is_kept(boot: Boot) -> None:
    host, project = new_project(boot, LAYOUTS["bitnami"].volumes())
    project.up(image=IMAGE, command=["serve", "--data-dir=/var/lib/kontiki/data"])
    host.retry("etcdctl put before 1")
    project.up(command=["serve"])
    host.retry("etcdctl endpoint health")
    assert host.run(f"etcdctl get before --print-value-only; ls {VOLUME}").split() == ["1"]


def test_a_configuration_file_without_a_directory_uses_the_images_volume(boot: Boot) -> None:
    host, project = new_project(boot, [*LAYOUTS["kontiki"].volumes(), "/etc/etcd.yml:/etcd.yml"])
    host.write("/etc/etcd.yml", "listen-client-urls: http://0.0.0.0:2379\n")
    replace_container(host, project, IMAGE, ["etcd", "--config-file=/etcd.yml"])
    host.run("etcdctl put before 1")
    replace_container(host, project, IMAGE, ["etcd", "--config-file=/etcd.yml"])
    assert host.run("etcdctl get before --print-value-only").split() == ["1"]


@pytest.mark.parametrize(
    ("volumes", "user", "reason"),
    [
        ([f"{VOLUME}:/bitnami/etcd"], "", "cannot write"),
        ([f"{VOLUME}:/bitnami/etcd:ro"], "0:0", "cannot write"),
        ([f"{VOLUME}:/bitnami/etcd", f"{ANONYMOUS}:/var/lib/etcd"], "0:0", "are on volumes"),
    ],
    ids=["owner", "read-only", "several"],
)
def test_an_unusable_choice_is_refused(boot: Boot, volumes: list[str], user: str, reason: str) -> None:
    host, project = new_project(boot, volumes)
    project.up(image=IMAGE, command=[], user=user)
    host.expect_exit("etcd1", reason)
    assert "set --data-dir" in host.log("etcd1")


@pytest.mark.parametrize(
    ("command", "variables", "is_open"),
    [
        ([], {}, False),
        (["etcd"], {}, False),
        ([], {"ALLOW_NONE_AUTHENTICATION": "yes"}, True),
        (["etcd", "--listen-client-urls=http://0.0.0.0:2379"], {}, True),
    ],
    ids=["default", "etcd", "bitnami", "flag"],
)
def test_the_image_listens_on_localhost_by_default(
    boot: Boot, command: list[str], variables: dict[str, str], is_open: bool
) -> None:
    [host] = boot(1)
    Project(host).up(image=IMAGE, command=command, volumes=[], environment=variables)
    host.retry("docker compose exec etcd1 kontiki put a b")
    assert host.run("curl -so /dev/null -w '%{http_code}' http://etcd1:2379/health || :").strip() == ("200" if is_open else "000")


def test_a_root_password_does_not_open_an_existing_cluster_without_authentication(boot: Boot) -> None:
    host, project = new_project(boot, [f"{VOLUME}:/var/lib/kontiki"])
    project.services["etcd1"]["environment"] = {}
    project.up(image=IMAGE, command=[], user="0:0")
    host.retry("docker compose exec etcd1 kontiki put a b")
    project.up(environment={"ETCD_ROOT_PASSWORD": "unused"})
    host.retry("docker compose exec etcd1 kontiki put a c")
    with pytest.raises(CommandError, match="remote clients are rejected"):
        host.run("etcdctl get a")
    host.run("docker compose exec etcd1 kontiki user add root:secret; docker compose exec etcd1 kontiki auth enable")
    assert host.run("etcdctl --user root:secret get a --print-value-only").strip() == "c"
