"""The gateway and encrypted pod traffic, by the scripts in tests/bench."""

import os
import re
import shutil

from qualification.part import Context, NotRun, Result, number, table


def wireguard(context: Context) -> Result:
    if not all(map(shutil.which, ["wg", "iperf3", "tcpdump", "busybox"])):
        raise NotRun("it needs the packages wireguard-tools, wireguard-go, iperf3, tcpdump and busybox-static")
    passed, output = context.run(["./tests/bench/wireguard", context.copepod])
    rows = re.findall(r"^(.+): (\S+) Mbit/s, (\S+) ms, (\S+) CPU-s/GiB$", output, re.MULTILINE)
    cells = ([path, number(float(rate)), delay, cpu] for path, rate, delay, cpu in rows if passed)
    return Result(passed, table(["Pod to pod", "Mbit/s", "Round trip in ms", "CPU-seconds per GiB"], cells))


def gateway(context: Context) -> Result:
    if not all(map(shutil.which, ["nginx", "haproxy", "h2load"])):
        raise NotRun("it needs the packages nginx-light, haproxy and nghttp2-client")
    environment = {**os.environ, "ROUNDS": str(context.effort.rounds), "SECONDS_EACH": str(context.effort.scaled(2))}
    passed, output = context.run(["./tests/bench/gateway", context.copepod, *context.effort.rows], environment)
    rows = [words for words in map(str.split, output.splitlines()) if len(words) > 7 and ":" in words[0]]
    cells = ([case, *(number(float(rate)) for rate in rest[0:6:2]), rest[6]] for case, *rest in rows if passed)
    return Result(passed, table(["Case and connections", "nginx", "HAProxy", "Copepod", "Ratio"], cells))
