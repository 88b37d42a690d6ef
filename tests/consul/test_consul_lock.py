"""`consul lock`, on a cluster that loses its leaders."""

from support.consul_programs import until

# It runs until the test lets it end. If `consul lock` stops it, the journal lacks its end.
JOB = """
echo "begin $$" >>journal
until [ -e "finish-$$" ]; do sleep 0.1; done
echo "end $$" >>journal
"""
CONTENDER = "while :; do consul lock -verbose -shell=false jobs/nightly sh job.sh; sleep 0.1; done"
CONTENDERS = 3
JOBS = 9


def test_jobs_under_consul_lock_never_overlap_and_run_to_their_end(
    cluster, haproxy, programs, new_token
):
    journal = programs.home / "journal"
    (programs.home / "job.sh").write_text(JOB)
    variables = {
        "CONSUL_HTTP_ADDR": haproxy.address,
        "CONSUL_HTTP_TOKEN": new_token("jobs", "jobs/*", "@consul/*"),
    }
    for number in range(CONTENDERS):
        programs.start(f"contender{number}", "sh", "-c", CONTENDER, **variables)

    def count_contenders():
        sessions = haproxy.ask("GET", "/v1/session/list").json()
        return sum("jobs/nightly" in session["Name"] for session in sessions)

    expected = []
    for number in range(JOBS):
        job = until(lambda: journal.read_text().splitlines()[len(expected) :])[0].split()[1]
        finish = (programs.home / f"finish-{job}").touch
        until(lambda: count_contenders() >= CONTENDERS)
        if number % 4 == 0:
            cluster.kill_leader()
        assert journal.read_text().splitlines() == [*expected, f"begin {job}"]
        if number % 4 == 2:
            cluster.kill_leader(during_election=finish)
        finish()
        expected.extend([f"begin {job}", f"end {job}"])
    until(lambda: journal.read_text().splitlines()[: len(expected)] == expected)
