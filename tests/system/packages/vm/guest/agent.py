"""Runs the scripts that a test sends to the virtual machine. Each request and each answer is a line of JSON."""

import io
import json
import os
import subprocess

with open("/dev/virtio-ports/agent", "r+b", buffering=0) as port:
    answers = io.TextIOWrapper(io.BufferedWriter(port), line_buffering=True)
    print(json.dumps(os.uname().release), file=answers)
    for line in io.BufferedReader(port):
        script, limit_s = json.loads(line)
        command = ["timeout", "--signal=KILL", str(limit_s), "sh", "-ec", script]
        done = subprocess.run(command, capture_output=True, errors="replace", check=False)
        print(json.dumps([done.returncode, done.stdout, done.stderr]), file=answers)
