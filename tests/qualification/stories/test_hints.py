"""Tests how the operator reads hints."""

import unittest
from dataclasses import replace

from qualification.stories.hints import APPLY, Inventory, Repair, blames_only, commands_in, repairs_in

ONE_SERVER = Inventory(frozenset({"s1", "n1"}), ("10.0.0.2:6443",))


def commands(line: str) -> list[str]:
    return list(commands_in(line, ONE_SERVER))


class Hints(unittest.TestCase):
    def test_commands_keep_their_printed_order(self) -> None:
        line = "run `copepod delete node n2` or `copepod uncordon n1`; apply a fix; not `kubectl get pods`"
        self.assertEqual(commands(line), ["delete node n2", "uncordon n1", APPLY])

    def test_only_a_machine_that_is_gone_is_given_up(self) -> None:
        self.assertEqual(commands("if it is gone for good, run `copepod delete node n1`"), [])
        self.assertEqual(commands("if it is gone for good, run `copepod delete node n2`"), ["delete node n2"])
        self.assertEqual(commands("if n1 and n2 are gone for good: run `copepod volume adopt a`"), [])
        self.assertEqual(commands("if n2 is gone for good: on n1, `copepod volume adopt a`"), ["volume adopt a"])

    def test_placeholders_unknown_conditions_and_discarding_data_are_declined(self) -> None:
        for line in (
            "run `copepod volume adopt ID`",
            "If the data needs no backup, run `copepod annotate pvc/a b=c`",
            "- give up the data: `copepod delete pvc/a`",
            "or `copepod delete node n2` to continue without",
        ):
            self.assertEqual(commands(line), [], line)

    def test_the_operator_fills_in_only_the_location_of_the_backups(self) -> None:
        line = "run `copepod restore BACKUP --id ID` or `copepod restore BACKUP --volumes all`"
        owner = replace(ONE_SERVER, repository="/my NAS/")
        self.assertEqual(list(commands_in(line, owner)), ["restore '/my NAS/' --volumes all"])
        self.assertEqual(commands(line), [])

    def test_an_absent_node_explains_only_its_own_errors(self) -> None:
        error = "error: the backup was written, but:\n  a was not saved: node n1 is not connected\n"
        self.assertTrue(blames_only(f"{error}hint: the rest can be restored", {"n1"}))
        self.assertFalse(blames_only(error, {"n2"}))
        self.assertFalse(blames_only(f"{error}  b was not saved: the disk is full", {"n1"}))
        self.assertFalse(blames_only("", {"n1"}))

    def test_a_printed_time_is_compared_with_the_newest_backup(self) -> None:
        line = "If you have a backup from after 1970-01-01T00:01:00Z, run `copepod a`. Otherwise: `copepod b`"
        self.assertEqual(commands(line), ["b"])
        self.assertEqual(list(commands_in(line, replace(ONE_SERVER, newest_backup=61))), ["a", "b"])

    def test_a_cause_without_an_instruction_repairs_nothing(self) -> None:
        self.assertEqual(list(repairs_in("failed to join the cluster; will retry", ONE_SERVER)), [])

    def test_an_agent_gets_a_new_address_only_if_it_prints_no_current_one(self) -> None:
        line = "not connected ({}). If all servers have new addresses, restart the agent with --server"
        self.assertEqual(list(repairs_in(line.format("10.0.0.2:6443"), ONE_SERVER)), [])
        self.assertEqual(list(repairs_in(line.format("10.0.0.9:6443"), ONE_SERVER)), [Repair(needs_address=True)])

    def test_the_printed_conditions_select_the_repair_of_a_server(self) -> None:
        line = (
            "If other servers have quorum, move its data directory away and join it again. If they never will, run "
            "`copepod server recover` on an intact server. If there is none: unless you have a newer backup, run "
            "`copepod server recover --accept-data-loss` here, which keeps the state of 1970-01-01T00:01:00Z. "
            "Otherwise, restore a backup into a new data directory with `copepod restore`"
        )
        two = replace(ONE_SERVER, server_endpoints=("a", "b"))
        three = replace(ONE_SERVER, server_endpoints=("a", "b", "c"))

        for inventory, expected in (
            (three, Repair(empties_directory=True, needs_token=True)),
            (replace(three, has_quorum=False), None),
            (two, Repair(command="server recover", is_for_intact_server=True)),
            (ONE_SERVER, Repair(command="server recover --accept-data-loss")),
            (replace(ONE_SERVER, newest_backup=61), Repair(empties_directory=True, command="restore")),
        ):
            self.assertEqual(next(repairs_in(line, inventory), None), expected)
