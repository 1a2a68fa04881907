
// Draws the sections of the page from the snapshot.

const $ = id => document.getElementById(id);

// Leaves an unchanged text alone, so that it stays selected and is not read aloud again.
function setText(id, value) {
  if ($(id).textContent !== value) $(id).textContent = value;
}

// Fills a list from `[function, items]` pairs, in which the function shows one item. It reuses the
// rows of existing items, so that a button can be pressed while the list changes.
function fill(listId, ...groups) {
  const list = $(listId);
  const wanted = new Map(groups.flatMap(([showItem, items]) => items.map(item => {
    const id = JSON.stringify([showItem.name, item.target ?? [item.namespace, item.key, item.id]]);
    return [id, { showItem, item }];
  })));
  const old = new Map([...list.children].map(element => [element.dataset.id, element]));
  // Remove rows first. Otherwise those after them would be moved, and a moved button loses the focus.
  old.forEach((element, id) => wanted.has(id) || element.remove());
  [...wanted].forEach(([id, { showItem, item }], index) => {
    const element = old.get(id) ?? document.createElement("li");
    element.dataset.id = id;
    showItem(element, item);
    if (list.children[index] !== element) list.insertBefore(element, list.children[index]);
  });
}

const total = (...states) => snapshot.queues.flatMap(queue => states.map(state => queue[state])).reduce((sum, count) => sum + count, 0);
const isInTrouble = schedule => ["paused", "failing", "late"].includes(schedule.status);
const besides = count => count > 0 ? `, besides ${count} under Problems` : "";

function drawSections() {
  document.title = `Locks on ${snapshot.server}`;
  setText("server", snapshot.server + (snapshot.namespace === null ? "" : ` · ${namespace(snapshot)}`));
  $("read-only").hidden = snapshot.allow_changes;
  drawFound();
  drawProblems();
  drawLocks();
  drawSchedules();
  drawJobs();
}

function drawProblems() {
  fill("problems",
    [showStuckQueue, snapshot.queues.filter(queue => queue.problem)],
    [showLock, snapshot.stuck_locks],
    [showSchedule, snapshot.schedules.filter(isInTrouble)],
    [showJob, snapshot.jobs.filter(job => job.error)],
    [showDeadCount, snapshot.queues.filter(queue => queue.dead > 0)]);
  const unlisted = snapshot.stuck_lock_count - snapshot.stuck_locks.length;
  setText("problems-notes", [
    unlisted > 0 && `${unlisted} more stuck ${unlisted === 1 ? "lock is" : "locks are"} not listed.`,
    !snapshot.lists_schedules && "This server cannot list its schedules. To check one, look up its whole key.",
  ].filter(Boolean).join("\n"));
  const count = $("problems").children.length + unlisted;
  setText("problems-link", count ? `Problems (${count})` : "Problems");
  $("problems-link").classList.toggle("alarm", count > 0);
}

function drawLocks() {
  const { locks, lock_count: count } = snapshot;
  setText("locks-title", `Held: ${count}` + (count > locks.length ? ` (the ${locks.length} oldest)` : ""));
  fill("locks", [showLock, locks]);
}

function drawSchedules() {
  const healthy = snapshot.schedules.filter(schedule => !isInTrouble(schedule));
  setText("schedules-title", "Schedules" + besides(snapshot.schedules.length - healthy.length));
  fill("schedules", [showSchedule, healthy]);
  $("schedules").classList.toggle("unknown", !snapshot.lists_schedules);
}

function drawJobs() {
  const { jobs, scheduled_jobs: later, dead_letters: dead } = snapshot;
  fill("queues", [showQueue, snapshot.queues]);

  const healthy = jobs.filter(job => !job.error);
  const unlisted = total("due", "retrying", "running", "unsupported") - jobs.length;
  setText("jobs-title", "Waiting and running" + besides(jobs.length - healthy.length)
    + (unlisted > 0 ? ` (the oldest; ${unlisted} more are not listed)` : ""));
  fill("jobs", [showJob, healthy]);

  setText("later-title", "Scheduled for later" + (total("scheduled") > later.length ? `: ${total("scheduled")} (the next ${later.length})` : ""));
  fill("later", [showScheduledJob, later]);

  setText("dead-title", "Dead letters" + (total("dead") > dead.length ? `: ${total("dead")} (the ${dead.length} latest)` : ""));
  fill("dead", [showDeadLetter, dead]);
}

// Counts what was found of one kind, as in "120 dead letters (115 with exactly this key, 105 listed)".
function countFound({ count, exact_count: exact, rows }, kind) {
  const details = [
    exact > 0 && exact < count && `${exact} with exactly this key`,
    rows.length < count && `${rows.length} listed`,
  ].filter(Boolean).join(", ");
  return count > 0 && `${count} ${kind}${count === 1 ? "" : "s"}` + (exact ? "" : " with a longer key") + (details && ` (${details})`);
}

function drawFound() {
  $("found").hidden = !search;
  if (!search || snapshot?.search !== search) {
    setText("found-title", `Looking up ${search}…`);
    setText("found-verdict", "");
    setText("found-notes", "");
    return fill("found-items");
  }
  const { found } = snapshot;
  const kinds = [
    [showLock, found.locks, "lock"],
    [showResult, found.results, "cached result"],
    [showSchedule, found.schedules, "schedule"],
    [showDeadLetter, found.dead_letters, "dead letter"],
    [showJob, found.jobs, "unfinished job"],
    [showScheduledJob, found.scheduled_jobs, "scheduled job"],
  ];
  setText("found-title", `Results for ${found.search} at ${new Date(snapshot.readAt).toLocaleTimeString()}`);
  setText("found-verdict", `${found.search} is ${found.locks.exact_count ? "held" : "not held"}.`);
  setText("found-notes", [
    !found.locks.count && "No held lock begins with this text.",
    kinds.map(([, matches, kind]) => countFound(matches, kind)).filter(Boolean).join(" · "),
    ...found.warnings.map(warning => `Note: ${warning}.`),
  ].filter(Boolean).join("\n"));
  const exact = kinds.map(([showItem, { rows, exact_rows: count }]) => [showItem, rows.slice(0, count)]);
  const longer = kinds.map(([showItem, { rows, exact_rows: count }]) => [showItem, rows.slice(count)]);
  const hasLonger = longer.some(([, rows]) => rows.length > 0);
  fill("found-items", ...exact, [showHeading, hasLonger ? [{ key: "Longer keys" }] : []], ...longer);
}
