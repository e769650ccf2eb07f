// Starting a run. `?operator=NAME` preselects an operator, and `?like=RUN` copies an earlier run.
import { needs, notify, performing, roleHint } from "./actions.js";
import { get, path, post } from "./api.js";
import { messageArguments } from "./calls.js";
import { h, render } from "./dom.js";
import { masked } from "./masking.js";
import { fill, inputField, rawField } from "./schema-form.js";
import { TAG_HINT, tagsIn } from "./tags.js";
import { block, code, navigate, note, remember, runPath } from "./ui.js";

const OWN_TAGS = ["task_id", "map"]; // they say which message or map a run belongs to
const NO_ARGUMENTS = ["named", "[0]"]; // the form of an empty input that is no empty text
const CUT = /… \[cut from [\d,]+ characters\]$/; // as in chains/archived.py

/** What the form takes from an earlier run: the `text` to edit, and a task's `args` as its sender wants them shown. */
function copyOf(run) {
  if (!run) return { text: "" };
  if (run.sensitive || (run.cut && CUT.test(run.input))) return { text: "", isLost: true };
  const args = run.arguments ?? messageArguments(run.input);
  if (args && run.input.includes("celery_headers")) return { text: "", args: masked(args) };
  const shown = masked(run.input);
  return shown === run.input ? { text: run.input, args: masked(args) } : { text: "", args: masked(args) || shown };
}

/** Whether the sender of a run has left fields of a Pydantic model unset. Its input has them all the same. */
function hasUnsetFields(run) {
  return /^\[\d+,\[.*\],"[^"]/s.test(run?.input_form?.[1] ?? "");
}

export default async function start(main, { query, signal }) {
  const [{ operators }, { queues }, like] = await Promise.all([get("v1/operators", signal), get("v1/queues", signal).catch(() => ({ queues: [] })),
    query.has("like") ? get(path`v1/runs/${query.get("like")}`, signal) : null]);
  const [first, ...rest] = like ? [...like.steps.map((step) => step.operator), ...(like.remaining ?? [])] : [query.get("operator")];
  const options = (empty, names, chosen) => [h("option", { value: "" }, empty), names.map((name) => h("option", { selected: name === chosen }, name))];

  const operator = h("select", { required: true, onchange: () => { remember({ operator: operator.value }); same.checked = false; rebuild(); } },
    options("Choose…", operators.filter((each) => !each.problem && (!each.built_in || each.operator === first)).map((each) => each.operator), first));
  const raw = h("input", { type: "checkbox", checked: Boolean(like), onchange: switchView });
  const copy = copyOf(like);
  const same = h("input", { type: "checkbox", checked: Boolean(copy.args), onchange: () => rebuild() });
  const rawChoice = h("label", { className: "inline" }, raw, "Edit as raw text");
  const [about, place] = [h("div"), h("div")];
  const chain = h("input", { value: rest.join(" "), placeholder: "names, separated by spaces" });
  const queue = h("select", {}, options("none", queues.map((each) => each.name), like?.queue));
  const key = h("input", { value: like?.queue_key });
  const priority = h("input", { type: "number", value: like?.priority, placeholder: "0" });
  const delay = h("input", { placeholder: "such as 10m" });
  const durable = h("input", { type: "checkbox", checked: like?.durable });
  const copiedTags = Object.entries(like?.tags ?? {}).filter(([name]) => !OWN_TAGS.includes(name));
  const copiedText = copiedTags.map((pair) => pair.join("=")).join(", ");
  const tags = h("input", { placeholder: "customer=7", value: copiedText, oninput: () => tags.setCustomValidity(tagsIn(tags.value) ? "" : TAG_HINT) });
  const rawInput = rawField();
  let typed = {}; // the schema's fields
  let filled = {}; // their value when they were filled from the raw text, and that text, which stands until they change
  let isRawUnset = like?.input === "" && like.input_form?.[0] === NO_ARGUMENTS[0];

  const typedText = () => (typed.read() === filled.value ? filled.text : typed.read());

  function switchView() {
    if (raw.checked) {
      rawInput.write(typedText());
      isRawUnset = Boolean(typed.isUnset?.());
    } else if (fill(typed, rawInput.read(), isRawUnset)) {
      filled = rawInput.read() ? { value: typed.read(), text: rawInput.read() } : {};
    } else {
      raw.checked = true;
      notify("The fields cannot show this input. Edit it as raw text, or clear it first.", true);
    }
    rebuild();
  }

  function rebuild() {
    const { schema, signature = "", summary } = operators.find((each) => each.operator === operator.value) ?? {};
    if (typed.operator !== operator.value) [typed, filled] = [{ operator: operator.value, ...inputField(signature, schema?.input) }, {}];
    render(about, code(signature), note(summary));
    place.replaceChildren(same.checked ? block(copy.args) : (raw.checked ? rawInput : typed).element);
    rawChoice.hidden = same.checked;
  }

  async function submit() {
    const text = same.checked ? like.input : raw.checked ? rawInput.read() : typedText();
    const isUnset = !text && (raw.checked ? isRawUnset : typed.isUnset?.());
    const isSameCall = like?.input_form && text === like.input && operator.value === first && !CUT.test(like.input_form[1]);
    const { run, warning } = await post("v1/runs", {
      input_form: isUnset ? NO_ARGUMENTS : isSameCall && (text || like.input_form[0] !== NO_ARGUMENTS[0]) ? like.input_form : undefined,
      tags: Object.fromEntries(tags.value === copiedText ? copiedTags : tagsIn(tags.value).map((each) => each.split(/=(.*)/s))),
      input: text, operators: [operator.value, ...chain.value.split(/[\s,]+/).filter(Boolean)],
      durable: durable.checked || null, queue: queue.value || null, queue_key: key.value || null, priority: Number(priority.value), delay: delay.value || 0,
    });
    navigate(runPath(run));
    return warning;
  }

  rawInput.write(copy.text);
  rebuild();
  main.append(h("form", { className: "stacked", onsubmit: performing(submit) },
    h("label", {}, "Task", operator), about,
    copy.isLost && h("p", { className: "message warning" }, `${like.sensitive ? "That run's input is hidden" : "The archive has only the beginning of that run's input"}. Enter the input again.`),
    hasUnsetFields(like) && h("p", { className: "message warning" }, CUT.test(like.input_form[1])
      ? "That run's input has unset fields, but the archive no longer knows which. Remove them, or they arrive as set."
      : "That run's input has unset fields. If you edit it, remove those too, or they arrive as set."),
    copy.args && h("label", { className: "inline" }, same, "Use the same arguments"), place, rawChoice,
    h("details", { open: Boolean(like) }, h("summary", {}, "Options"), h("div", { className: "stacked" },
      Object.entries({ "Further steps": chain, Queue: queue, "Queue key": key, Priority: priority, Delay: delay, Tags: tags }).map((each) => h("label", {}, each)),
      h("label", { className: "inline" }, durable, "Durable (implied by a queue, a delay or a flow)"))),
    h("div", { className: "tools" }, h("button", { className: "primary", ...needs("runner") }, "Start run"), roleHint("runner", "Starting a run"))));
}
