"""A backup to a real S3 server and a restore from it give equal data, with faults injected in front of it.

The server is SeaweedFS: `micromamba create --name s3 --channel conda-forge seaweedfs` provides `weed`.
"""

import json
import random
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from itertools import count, cycle
from pathlib import Path

import pytest
from tests.support.backup_commands import run_command
from tests.support.faulty_bucket import FAULTS, KEYS, faulty_bucket
from tests.support.waiting import until

import comity
from comity.backup.archive import Archive
from comity.backup.errors import TargetError
from comity.backup.housekeeping import Housekeeper
from comity.backup.targets import Bucket
from comity.chaos.cluster import Cluster
from comity.chaos.ports import free_ports
from comity.ops.backup_control import EarlierWrites, backup_progress

pytestmark = pytest.mark.soak

URL = "s3://bucket/cluster"


@pytest.fixture
def seaweed_port(tmp_path: Path) -> Iterator[int]:
    if (weed := shutil.which("weed")) is None:
        pytest.skip("SeaweedFS is not installed")
    home = tmp_path / "seaweed"
    home.mkdir()
    keys = {"accessKey": KEYS["AWS_ACCESS_KEY_ID"], "secretKey": KEYS["AWS_SECRET_ACCESS_KEY"]}
    user = {"name": "test", "credentials": [keys], "actions": ["Admin", "Read", "Write", "List"]}
    (home / "users.json").write_text(json.dumps({"identities": [user]}))
    flags = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(flags, free_ports(len(flags)), strict=True))
    command = [
        *(weed, "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        *("-dir=.", "-s3.config=users.json", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64"),
        *("-volume.max=32", "-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"),
        *(f"-{flag}={port}" for flag, port in ports.items()),
    ]
    master = f"-master=127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"
    options = {"cwd": home, "env": {"HOME": str(home)}, "text": True}

    def has_bucket() -> bool:
        script = "s3.bucket.create -name bucket\ns3.bucket.list\n"
        with suppress(subprocess.TimeoutExpired):
            done = subprocess.run(
                [weed, "shell", master], input=script, capture_output=True, timeout=30, check=False, **options
            )
            return "bucket\tsize" in done.stdout
        return False

    with (home / "log").open("w") as log, subprocess.Popen(command, stderr=log, **options) as server:
        try:
            until("SeaweedFS serves S3", lambda: "Start Seaweed S3 API" in (home / "log").read_text(), 120)
            until("the bucket exists", has_bucket, 60)
            yield ports["s3.port"]
        finally:
            server.kill()


def test_backup_and_restore_under_faults_give_equal_data(
    seaweed_port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, written, numbers = random.Random(1), {}, count()
    with faulty_bucket(monkeypatch, seaweed_port) as proxy:
        with Cluster(1) as cluster:
            cluster.start()
            client, url = cluster.node(1).client(30.0), cluster.endpoints[0].redis_address

            def write(size: int = 100) -> None:
                key = b"key:%d" % (next(numbers) % 300)
                client.set(key, value := rng.randbytes(size))
                written[key] = value

            def write_until_injected(faults: list[str], times: int) -> None:
                proxy.injected.clear()
                series = cycle(faults)
                proxy.fault = lambda *_: next(series)
                until("the faults", lambda: write() or all(proxy.injected[f] >= times for f in faults), 120)

            for _ in range(400):
                write(20_000)
            run_command("backup", "start", URL, "--url", url, "--spool", tmp_path / "spool")
            try:
                write_until_injected([each for fault in FAULTS for each in (fault, "")], 1)
                for _ in range(100):
                    write(40_000)
                proxy.slow_s = 2.0
                write_until_injected(["slow"], 6)
                writes = EarlierWrites()
                until("the writes are uploaded", lambda: writes.are_uploaded(backup_progress(url)), 60)
            finally:
                proxy.fail_next()
                run_command("backup", "stop", "--url", url)
                client.close()

        def check_restore(data: Path) -> None:
            run_command("restore", URL, "--data", data)
            with comity.open(str(data / "node-1")) as store:
                assert {key: store.execute("GET", key) for key in store.execute("KEYS", "*")} == written

        archive = Archive(Bucket(URL))
        assert archive.list_objects()[1], "the slow uploads were not joined"
        proxy.injected.clear()
        series = cycle([each for fault in FAULTS for each in (fault, "")])
        proxy.fault = lambda *_: next(series)
        check_restore(tmp_path / "restored")
        assert all(proxy.injected[fault] for fault in FAULTS)

        listing = archive.list_packs()
        for _ in range(2):  # The second pass deletes the bundles that the first has merged.
            Housekeeper(archive, "the_next_run", 1, pytest.fail).compact()
            assert archive.list_packs() == listing
        proxy.fail_next()
        check_restore(tmp_path / "compacted")

        with pytest.raises(TargetError, match="NoSuchBucket"):
            Bucket("s3://missing/cluster").sizes()
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "SignatureDoesNotMatch" in run_command("restore", URL, "--data", tmp_path / "denied", code=1)
