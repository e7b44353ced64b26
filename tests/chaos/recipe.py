"""Sets up job queues with the text of the manual, and counts the harm that their jobs suffer."""

import json
import re
import shlex
import shutil
from pathlib import Path

from tests.support.job_queues import SupervisedQueues

PAGE = (Path(__file__).parents[2] / "docs" / "developing" / "frameworks.md").read_text()
LIBRARIES = ("celery", "rq", "bullmq", "dramatiq", "sidekiq")


def setup_commands():
    """Return the words of the commands that prepare a cluster for job queues."""
    return [
        shlex.split(line) for line in re.findall(r"^comity (?:cli )?((?:config|ACL) .*)", PAGE, re.MULTILINE)
    ]


def balancer_url(library, port, database):
    (url,) = re.findall(
        rf"^\| [\w, ]*{library}[\w, ]* \| `(redis://jobs\S+)`", PAGE, re.MULTILINE | re.IGNORECASE
    )
    assert ":6379/0" in url
    return url.replace(":6379/0", f":{port}/{database}")


def write_sentinel_settings(directory, cluster):
    """Save each code block that begins with a file name. The nodes must all have the same Redis port."""
    shutil.copy(cluster.login.ca, directory / "ca.crt")
    (port,) = {each.redis_port for each in cluster.endpoints}
    for name, text in re.findall(r"```\w+\n(?:#|//) (\w+\.\w+)\n(.*?)```", PAGE, re.DOTALL):
        local = re.sub(r"10\.0\.0\.(\d)", lambda found: cluster.node(int(found[1])).endpoint.host, text)
        (directory / name).write_text(local.replace("6379", str(port)))


class Application(SupervisedQueues):
    """The workers of one library, and a producer that sends a job every second."""

    settings = "manual"

    def __init__(self, directory, library, url, database, workers, durations_s):
        self.library, self.database = library, database
        self._counted_jobs, self._counted_exits = set(), 0
        # The other libraries hold several jobs in one worker. The backlog exceeds what a fault can lose, or
        # the producer would wait forever.
        count, backlog = (workers, 2 * workers) if library in ("rq", "bullmq") else (1, 20)
        super().__init__(directory, [library], [url], [url] * count, backlog, durations_s, pause_s=1)

    def recent(self, state):
        return {job: times for (_, job), times in self.jobs(state).items() if job not in self._counted_jobs}

    def counts(self, client):
        """Return what has become of the jobs and workers since `reset_counts`."""
        sent, ran = self.recent("sent"), self.recent("ran")
        client.execute_command("SELECT", self.database)
        return {
            "sent": len(sent),
            "refused": len(self.recent("refused")),
            "not run": len(sent.keys() - ran.keys()),
            "not recorded": sum(not each for each in self._are_done(client, list(ran))),
            "repeated": sum(ran.values()) - len(ran),
            "exits": self.exits(self.library) - self._counted_exits,
        }

    def reset_counts(self):
        self._counted_jobs.update(self.recent("sent"), self.recent("refused"))
        self._counted_exits = self.exits(self.library)

    def _are_done(self, client, jobs):
        """Return for each job whether its library takes it for a success, and not as failed or running."""
        match self.library:
            case "celery":
                results = client.mget([f"celery-task-meta-{job}" for job in jobs])
                return [each and json.loads(each)["status"] == "SUCCESS" for each in results]
            case "rq":
                return [client.hget(f"rq:job:{job}", "status") == b"finished" for job in jobs]
            case "bullmq":
                return client.zmscore("bull:steady:completed", jobs)
            case "dramatiq":
                kept = [client.hvals(f"dramatiq:default{queue}.msgs") for queue in ("", ".DQ", ".XQ")]
            case "sidekiq":
                kept = [client.zrange(key, 0, -1) for key in ("retry", "dead")]
        open_jobs = {json.loads(message)["args"][-1] for messages in kept for message in messages}
        return [job not in open_jobs for job in jobs]
