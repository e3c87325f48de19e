"""Runs the Redis tests that the packages ship, on redis-server and on Tollkeeper. They need ports 6379 and 7379."""
import re

from servers import *

# The tests of limits would start Redis in a container.
(TEMP / "no_containers.py").write_text("""import pytest, unittest.mock
@pytest.fixture(scope="session")
def docker_services(): return unittest.mock.Mock()
""")
PYTEST = [sys.executable, "-m", "pytest", "-c", os.devnull, "--rootdir=.", "-p", "no_containers", "-rA", "--tb=line",
          "-m", "redis", "-k", "not (unix or uds or ssl or auth)",
          "tests/test_strategy.py", "tests/test_storage.py", "tests/storage/test_redis.py"]
SUITES = [
    ("node_modules/@fastify/rate-limit", 6379, ["node", "--test-reporter=tap", "test/redis-rate-limit.test.js"]),
    ("limits-5.8.0", 7379, PYTEST),
]

for folder, port, command in SUITES:
    if not (HOME / folder).exists() or is_listening(port):
        print(f"SKIPPED {folder}: it is not installed, or port {port} is in use")
        continue
    for kind in Redis, Tollkeeper:
        server = kind(port=port)
        env = {**os.environ, "PYTHONPATH": str(TEMP), "COLUMNS": "300"}
        text = subprocess.run(command, cwd=HOME / folder, env=env, capture_output=True, text=True, timeout=600).stdout
        server.stop()
        passed, failed = (re.findall(f"(?m)^(?:{of}) .*", text) for of in (" +ok|PASSED", " +not ok|FAILED|ERROR"))
        assert passed, text
        print(f"{folder} on {kind.__name__}: {len(passed)} passed, {len(failed)} failed", *failed, sep="\n  ")
