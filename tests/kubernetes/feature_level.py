"""The feature level that Helm's commands give the nodes. lane.py runs this, because `lookup` needs an API server.

Each test has its own namespace, where no kubelet starts the pods.
"""

import re
import unittest

from install import TARGET
from pods import CHART, LATEST_LEVEL, LOWEST_LEVEL, RELEASE_LEVEL, RELEASE_VERSION, ROOT
from processes import eventually, output_of

# tests/released/build.sh leaves the latest release here.
RELEASED = TARGET / "released" / RELEASE_VERSION
OLD_CHART = str(RELEASED / "src" / CHART.relative_to(ROOT))
TOO_LOW = LOWEST_LEVEL - 1
OPEN = "--set=security.mode=open,networkPolicy=false"


class FeatureLevel(unittest.TestCase):
    def setUp(self) -> None:
        self.namespace = self.id().rpartition(".test_")[2].replace("_", "-")
        self.kubectl("create", "namespace", self.namespace)

    def kubectl(self, *arguments: str) -> str:
        return output_of(["kubectl", f"--namespace={self.namespace}", *arguments])

    def helm(self, command: str, *arguments: str) -> str:
        # A hook's Job would never end.
        return output_of(["helm", command, "busbar", *arguments, f"--namespace={self.namespace}", "--no-hooks"])

    def install(self, *flags: str, chart: str = str(CHART)) -> None:
        self.helm("install", chart, OPEN, *flags)
        eventually("the claims and pods exist", lambda: len(self.kubectl("get", "pvc,pod", "-oname").split()) == 6)

    def upgrade(self, *flags: str) -> str:
        # Without any flag, Helm reuses the values.
        return self.helm("upgrade", str(CHART), *flags, *([OPEN] if flags else []))

    def assert_level(self, level: int | None) -> None:
        path = r"{.spec.template.metadata.annotations.busbar/node\.toml}"
        config = self.kubectl("get", "statefulset/busbar", f"--output=jsonpath={path}")
        self.assertEqual(re.findall(r"feature_level_max = (.*)", config), [str(level)] if level else [])

    def stop_all_pods(self) -> None:
        self.kubectl("delete", "statefulset/busbar", "--cascade=foreground")

    def test_upgrades_from_the_old_chart_keep_it(self) -> None:
        self.install(chart=OLD_CHART)
        for flags in ([], ["--reuse-values"], ["--reset-values"], ["--reset-then-reuse-values"]):
            notes = self.upgrade(*flags)
            self.assert_level(RELEASE_LEVEL)
            self.assertRegex(notes, rf"(?s)held at {RELEASE_LEVEL}\b.*featureLevel={LATEST_LEVEL}")
            self.helm("rollback")
            self.assert_level(RELEASE_LEVEL)

    def test_a_raise_lasts_unless_it_is_rolled_back(self) -> None:
        self.install(chart=OLD_CHART)
        self.upgrade(f"--set=featureLevel={LATEST_LEVEL}")
        self.helm("rollback")
        self.upgrade()
        self.assert_level(RELEASE_LEVEL)
        self.upgrade("--reuse-values", f"--set=featureLevel={LATEST_LEVEL}")
        self.upgrade("--reset-values")
        self.assert_level(LATEST_LEVEL)

    def test_growing_the_volumes_keeps_it(self) -> None:
        self.install(chart=OLD_CHART)
        self.kubectl("delete", "statefulset/busbar", "--cascade=orphan")
        self.upgrade("--set=storage.size=40Gi")
        self.assert_level(RELEASE_LEVEL)

    def test_it_lasts_as_long_as_the_volumes(self) -> None:
        self.install(f"--set=featureLevel={LOWEST_LEVEL}")
        self.helm("uninstall")
        self.install()
        self.assert_level(LOWEST_LEVEL)
        self.helm("uninstall")
        self.kubectl("delete", "pvc", "--all")
        self.install()
        self.assert_level(LATEST_LEVEL)

    def test_null_sets_no_limit_and_leaves_the_nodes_to_keep_it(self) -> None:
        self.install("--set=featureLevel=null", chart=OLD_CHART)
        for flags in ([], ["--reset-then-reuse-values"], ["--reuse-values"]):
            self.assertIn("has no limit", self.upgrade(*flags))
            self.assert_level(None)
        self.upgrade("--reset-values")
        self.assert_level(LATEST_LEVEL)
        self.assertIn("keep_feature_level = true", self.kubectl("get", "statefulset/busbar", "--output=yaml"))

    def test_a_running_cluster_must_first_raise_a_lower_level(self) -> None:
        self.install(f"--set=featureLevel={TOO_LOW}", chart=OLD_CHART)
        for value in ("keep", "null", LOWEST_LEVEL, LATEST_LEVEL):
            with self.assertRaisesRegex(RuntimeError, f"the running cluster is held at feature level {TOO_LOW}"):
                self.upgrade(f"--set=featureLevel={value}")
        self.assert_level(TOO_LOW)
        self.helm("upgrade", OLD_CHART, f"--set=featureLevel={LOWEST_LEVEL}")
        self.upgrade("--reset-values")
        self.assert_level(LOWEST_LEVEL)

    def test_older_data_needs_a_full_stop_and_a_level(self) -> None:
        self.install(f"--set=featureLevel={TOO_LOW}", chart=OLD_CHART)
        self.stop_all_pods()
        with self.assertRaisesRegex(RuntimeError, f"keep, which holds the cluster at level {TOO_LOW}"):
            self.upgrade("--reset-values")
        self.upgrade(f"--set=featureLevel={LOWEST_LEVEL}")
        self.assert_level(LOWEST_LEVEL)

    def test_pods_without_their_statefulset_count_as_running(self) -> None:
        self.install(f"--set=featureLevel={TOO_LOW}", chart=OLD_CHART)
        self.kubectl("delete", "statefulset/busbar", "--cascade=orphan")
        with self.assertRaisesRegex(RuntimeError, "stop all pods first"):
            self.upgrade(f"--set=featureLevel={LOWEST_LEVEL}")

    def test_a_level_beyond_the_latest_is_reported(self) -> None:
        self.install()
        self.assertIn("WARNING: featureLevel is above", self.upgrade("--set=featureLevel=99"))
