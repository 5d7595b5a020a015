// The dialog that renames a topic. It first shows a dry run.

import * as api from "../../api/calls.js";
import { visible } from "../../lib/bytes.js";
import { h } from "../../lib/dom.js";
import { navigate } from "../../lib/route.js";
import { openDialog } from "../../ui/dialog.js";
import { checkbox, input, labelled } from "../../ui/form.js";
import { notice } from "../../ui/states.js";
import { toast } from "../../ui/toast.js";

/** @import { Renamed } from "../../api/types.js" */

/** @param {string} name */
export function openRenameTopic(name) {
  const values = { name };
  const body = () => [
    h("p", "Its records and its groups' progress stay. Clients that use the old name will fail."),
    labelled("New name", input(values, "name", { required: true, autofocus: true })),
  ];
  const run = async () => openPlan(await api.renameTopic(name, { new_name: values.name.trim(), dry_run: true }));
  const isReady = () => values.name.trim() !== name;
  openDialog({ title: `Rename ${name}`, body, submit: { label: "Preview", run, isReady } });
}

/** @param {Renamed} plan */
function openPlan({ topics, effects }) {
  const [{ name, new_name }] = topics;
  const needsConsent = effects.some((effect) => effect.needs_consent);
  let isAccepted = false;
  const body = () => [
    h(
      "ul",
      topics.map((topic) => h("li", `${topic.name} becomes ${topic.new_name}`)),
    ),
    effects.map((effect) => notice(effect.needs_consent ? "warning" : "neutral", visible(effect.text))),
    effects.length === 0 && h("p", "No rule, policy or running group treats the new name differently."),
    needsConsent &&
      h(
        "label.option",
        checkbox(isAccepted, (checked) => (isAccepted = checked)),
        "Rename the topic although these groups are running",
      ),
  ];
  const run = async () => {
    await api.renameTopic(name, { new_name, allow_data_loss: isAccepted });
    toast(`Renamed the topic ${name} to ${new_name}.`);
    navigate(["topics", new_name]);
  };
  const isReady = () => isAccepted || !needsConsent;
  openDialog({ title: `Rename ${name} to ${new_name}?`, body, submit: { label: "Rename topic", run, isReady } });
}
