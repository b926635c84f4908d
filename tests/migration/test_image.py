"""Changing only the image never results in an empty or unprotected cluster."""

import re

import pytest

from compose import Project
from data import enable_authentication, headers, populate, state
from hosts import Boot, CommandError
from manual import PAGE, settings

IMAGE = settings("Adopt one member")["image"]
URLS = {"ETCD_LISTEN_CLIENT_URLS": "http://0.0.0.0:2379", "ETCD_ADVERTISE_CLIENT_URLS": "http://etcd1:2379"}
VOLUME = "/var/lib/etcd/etcd1"
commands = pytest.mark.parametrize("command", [[], ["/usr/local/bin/etcd"]], ids=["default", "etcd"])


@commands
@pytest.mark.parametrize(
    ("mount", "flags", "user"),
    [("/default.etcd", [], "0:0"), ("/bitnami/etcd", ["--data-dir=/bitnami/etcd/data"], "1001:0")],
    ids=["official", "bitnami"],
)
def test_data_in_a_default_location_is_refused_or_adopted(
    boot: Boot, mount: str, flags: list[str], user: str, command: list[str]
) -> None:
    [host] = boot(1)
    project = Project(host)
    host.run(f"chown {user} {VOLUME}")
    project.up(command=["etcd", *flags], user=user, volumes=[f"{VOLUME}:{mount}"], environment=URLS)
    populate(host)
    enable_authentication([host])
    expected, [before] = state(host), headers(host)
    host.run("docker compose stop --timeout 60 etcd1; : >/run/services/etcd1.log")
    list_files = f"find {VOLUME} | sort; find {VOLUME} -type f -exec cksum {{}} + | sort"
    files = host.run(list_files)

    # The image's own user cannot read the files.
    project.up(image=IMAGE, command=command, user="", environment={"ETCD_ROOT_PASSWORD": "another"})
    host.expect_exit("etcd1", mount.lstrip("/"))
    print(host.run("cat /run/services/etcd1.log; : >/run/services/etcd1.log"))
    project.up(user=user)
    host.expect_exit("etcd1", "KONTIKI_ADOPT_ETCD")
    assert host.run(list_files) == files

    project.adopt(user=user)
    assert state(host) == expected
    [after] = headers(host)
    assert after.pop("raft_term") > before.pop("raft_term")
    after.pop("leader_id", None)  # etcd sends it only from 3.8 on
    assert after == before
    host.run("docker compose exec etcd1 kontiki health; etcdctl put app/c kontiki")

    expected = state(host)
    project.up(environment={"KONTIKI_ADOPT_ETCD": "false"})
    assert state(host) == expected


def test_the_images_user_adopts_after_a_change_of_owner(boot: Boot) -> None:
    [host] = boot(1)
    project = Project(host)
    project.up()
    populate(host)
    expected = state(host)
    project.up(image=IMAGE, environment={"KONTIKI_ADOPT_ETCD": "true", "ETCD_ROOT_PASSWORD": "unused"})
    host.expect_exit("etcd1", "Permission denied")
    [chown] = re.findall(r"`(docker run .* chown .*?)`", PAGE)
    host.run(chown.replace("CONTAINER", "etcd1"))
    project.adopt(user="")
    assert state(host) == expected


@commands
def test_the_root_password_protects_a_new_cluster_from_its_first_response(boot: Boot, command: list[str]) -> None:
    [host] = boot(1)
    Project(host).up(image=IMAGE, command=command, volumes=[], environment={"ETCD_ROOT_PASSWORD": "secret"})
    request = """curl -s http://etcd1:2379/v3/kv/put -d '{"key": "YQ=="}'"""
    assert "revision" not in host.run(f"until {request}; do :; done")
    host.retry("etcdctl --user root:secret put a b")
    with pytest.raises(CommandError, match="user name is empty"):
        host.run("etcdctl get a")


def test_a_new_cluster_keeps_its_data_on_the_images_volume(boot: Boot) -> None:
    [host] = boot(1)
    project = Project(host)
    host.run(f"chown 10001 {VOLUME}")
    project.up(image=IMAGE, command=["/usr/local/bin/etcd"], volumes=[f"{VOLUME}:/var/lib/kontiki"], environment=URLS)
    populate(host)
    expected = state(host)
    project.up(environment={"ETCD_ROOT_PASSWORD": "unused"})
    assert state(host) == expected
