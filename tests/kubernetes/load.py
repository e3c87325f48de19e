"""A client that charges one counter all the time, and compares each exact answer with what it was told before."""

import http.client
import json
import ssl
import threading
import time

from node import background

UNITS = 10_000_000
PAUSE = 0.02
# A shorter time between two exact answers is a slow answer, and no gap.
GAP_MIN = 0.25


def context(directory):
    tls = ssl.create_default_context(cafile=f"{directory}/ca.crt")
    tls.load_cert_chain(f"{directory}/tls.crt", f"{directory}/tls.key")
    tls.check_hostname = False
    return tls


class Load:
    """It stays with one pod, and takes the next of the service `tollkeeper-nodes` when it gets no exact answer."""

    def __init__(self, dns, directory):
        self.dns, self.tls, self.connection, self.turn = dns, context(directory), None, 0
        self.acknowledged, self.unknown, self.wrong = 0, 0, []
        self.answered_at, self.gaps = time.monotonic(), []
        self.has_ended, self.asking = False, threading.Lock()
        background(self.run)

    def run(self):
        while not self.has_ended:
            with self.asking:
                try:
                    is_exact = self.ask()
                except (OSError, http.client.HTTPException):
                    is_exact = False
                if not is_exact and self.connection:
                    self.connection.close()
                    self.connection = None
            time.sleep(PAUSE)

    def ask(self):
        if not self.connection:
            self.turn += 1
            if not (pods := self.dns.names.get("tollkeeper-nodes")):
                return False
            self.connection = http.client.HTTPSConnection(pods[self.turn % len(pods)], 7443, timeout=1, context=self.tls)
            self.connection.connect()
        self.unknown += 1
        body = {"api": "load", "method": "GET", "path": "/", "attributes": {"user": "u"}}
        self.connection.request("POST", "/v1/check", json.dumps(body), {"content-type": "application/json"})
        answer = json.load(self.connection.getresponse())
        if answer.get("error"):
            return False
        self.acknowledged, self.unknown = self.acknowledged + 1, self.unknown - 1
        used = UNITS - answer["limits"][0]["remaining"]
        if not self.acknowledged <= used <= self.acknowledged + self.unknown:
            self.wrong.append(f"{used} used, {self.acknowledged} acknowledged, {self.unknown} unknown")
        now = time.monotonic()
        self.gaps.append(now - self.answered_at)
        self.answered_at = now
        return True

    def take_gaps(self):
        """The seconds without an exact answer since the last call: all together, and the longest gap."""
        gaps, self.gaps = self.gaps, []
        return sum(gap for gap in gaps if gap >= GAP_MIN), max(gaps)
