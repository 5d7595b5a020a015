"""The feature level that Helm's commands give the nodes. lane.py runs this, because `lookup` needs an API server.

Each test has its own namespace, where no kubelet starts the pods.
"""

import re
import unittest

from pods import CHART, LATEST_LEVEL, ROOT
from processes import eventually, output_of

OLD_COMMIT = re.findall(r"^\| 0\.3\.0 \| `(\w+)`", (ROOT / "docs/operating/UPGRADING.md").read_text(), re.MULTILINE)[0]
OLD_CHART = "busbar-0.3.0.tgz"
OLD_LEVEL = 8


class FeatureLevel(unittest.TestCase):
    @classmethod
    def setUpClass(cls) -> None:
        tree = f"{OLD_COMMIT}:{CHART.relative_to(ROOT)}"
        output_of(["git", f"--git-dir={ROOT}/.git", "archive", "--prefix=busbar/", f"--output={OLD_CHART}", tree])

    def setUp(self) -> None:
        self.namespace = self.id().rpartition(".test_")[2].replace("_", "-")
        self.kubectl("create", "namespace", self.namespace)

    def kubectl(self, *arguments: str) -> str:
        return output_of(["kubectl", f"--namespace={self.namespace}", *arguments])

    def helm(self, command: str, *arguments: str) -> str:
        # A hook's Job would never end.
        return output_of(["helm", command, "busbar", *arguments, f"--namespace={self.namespace}", "--no-hooks"])

    def install(self, *flags: str, chart: str = str(CHART)) -> None:
        self.helm("install", chart, *flags)
        eventually("the claims exist", lambda: len(self.kubectl("get", "pvc", "--output=name").split()) == 3)

    def upgrade(self, *flags: str) -> str:
        return self.helm("upgrade", str(CHART), *flags)

    def assert_level(self, level: int | None) -> None:
        path = r"{.spec.template.metadata.annotations.busbar/node\.toml}"
        config = self.kubectl("get", "statefulset/busbar", f"--output=jsonpath={path}")
        self.assertEqual(re.findall(r"feature_level_max = (.*)", config), [str(level)] if level else [])
        self.assertEqual("heal_after_ms" in config, level is None or level >= 11)

    def test_upgrades_from_the_old_chart_keep_it(self) -> None:
        self.install(chart=OLD_CHART)
        for flags in ([], ["--reuse-values"], ["--reset-values"], ["--reset-then-reuse-values"]):
            notes = self.upgrade(*flags)
            self.assert_level(OLD_LEVEL)
            self.assertRegex(notes, rf"(?s)held at {OLD_LEVEL}\b.*featureLevel={LATEST_LEVEL}")
            self.helm("rollback")
        self.helm("rollback")
        self.assert_level(OLD_LEVEL)

    def test_a_raise_lasts_unless_it_is_rolled_back(self) -> None:
        self.install(chart=OLD_CHART)
        self.upgrade("--set=featureLevel=10")
        self.helm("rollback")
        self.upgrade()
        self.assert_level(OLD_LEVEL)
        self.upgrade("--reuse-values", "--set=featureLevel=10")
        self.upgrade("--reset-values")
        self.assert_level(10)

    def test_growing_the_volumes_keeps_it(self) -> None:
        self.install(chart=OLD_CHART)
        for flag, level in (("storage.size=40Gi", OLD_LEVEL), ("featureLevel=9", 9), ("storage.size=50Gi", 9)):
            self.kubectl("delete", "statefulset/busbar", "--cascade=orphan")
            self.upgrade(f"--set={flag}")
            self.assert_level(level)

    def test_it_lasts_as_long_as_the_volumes(self) -> None:
        self.install("--set=featureLevel=9")
        self.helm("uninstall")
        self.install()
        self.assert_level(9)
        self.helm("uninstall")
        self.kubectl("delete", "pvc", "--all")
        self.install()
        self.assert_level(LATEST_LEVEL)

    def test_volumes_of_the_old_chart_keep_its_default(self) -> None:
        self.install(chart=OLD_CHART)
        self.helm("uninstall")
        self.install()
        self.assert_level(OLD_LEVEL)

    def test_null_sets_no_limit_and_leaves_none_to_keep(self) -> None:
        self.install("--set=featureLevel=null", chart=OLD_CHART)
        for flags in ([], ["--reset-then-reuse-values"], ["--reuse-values"]):
            self.assertIn("has no limit", self.upgrade(*flags))
            self.assert_level(None)
        self.upgrade("--reset-values")
        self.assert_level(OLD_LEVEL)

    def test_a_newer_image_keeps_it(self) -> None:
        self.install("--set=image.tag=0.3.0")
        self.upgrade("--set=image.tag=0.4.0")
        self.assert_level(OLD_LEVEL)

    def test_a_rolled_back_raise_does_not_return(self) -> None:
        self.install(chart=OLD_CHART)
        self.upgrade("--set=featureLevel=10")
        self.helm("rollback")
        self.kubectl("delete", "statefulset/busbar", "--cascade=orphan")
        self.upgrade("--set=storage.size=40Gi")
        self.assert_level(OLD_LEVEL)

    def test_a_level_beyond_the_image_is_reported(self) -> None:
        self.install()
        with self.assertRaisesRegex(RuntimeError, "can't run above feature level 8"):
            self.upgrade("--set=image.tag=0.3.0")
        self.assertIn("WARNING: featureLevel is 10", self.upgrade("--set=image.tag=0.3.0,featureLevel=10"))
        self.assertIn("WARNING: featureLevel is above", self.upgrade("--set=featureLevel=99"))
