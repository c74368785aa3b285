// The organizer's controls for approving volunteers. dashboard/controls.py answers their requests.

const APPLICANTS_SHOWN = 12;

/** Show whom `text` would approve, or everybody who waits if it is null. Approving takes exactly these codes. */
async function previewApproval(text) {
  byId("approval").hidden = true;
  showNote("door-note", "Looking…");
  try {
    const { applicants, flood_signs: signs, skipped } = await (await post("applications", { text })).json();
    const notes = skipped.map((phrase) => `Skipping ${phrase}.`);
    if (!applicants.length) notes.push(text === null ? "Nobody is waiting." : "There is no new code in this text.");
    const numUnseen = applicants.filter((applicant) => applicant.since_s === null).length;
    if (numUnseen) {
      notes.push(`No waiting PC has shown ${whole.format(numUnseen)} of these codes. An approval also works for a PC that comes later.`);
    }
    showNote("door-note", notes.join(" "));

    const rows = applicants.slice(0, APPLICANTS_SHOWN).map(({ code, name, since_s: sinceS }) => {
      const label = sinceS === null ? " not seen" : name && " calls itself ";
      return element("li", {}, element("code", {}, code), label, element("bdi", {}, name));
    });
    if (applicants.length > rows.length) rows.push(element("li", {}, `and ${whole.format(applicants.length - rows.length)} more`));
    byId("applicants").replaceChildren(...rows);
    setText("flood", signs.length ? `This may be a flood from one person: ${signs.join("; ")}.` : "");
    setText("approve", `Approve ${formatPcs(applicants.length)}${signs.length ? " anyway" : ""}`);
    byId("approve").classList.toggle("primary", !signs.length);
    byId("approve").onclick = () => approve(applicants.map(({ code }) => code));
    byId("approval").hidden = !applicants.length;
  } catch (error) {
    showNote("door-note", explain(error), "error");
  }
}

async function approve(codes) {
  byId("approval").hidden = true;
  showNote("door-note", "Approving…");
  try {
    const { num_approved: numApproved } = await (await post("approve", { codes })).json();
    byId("thread").value = "";
    showNote("door-note", `Approved ${formatPcs(numApproved)}. A waiting PC starts by itself.`);
  } catch (error) {
    showNote("door-note", explain(error), "error");
  }
}

function formatPcs(count) {
  return `${whole.format(count)} ${count === 1 ? "PC" : "PCs"}`;
}

function showDoor({ node, volunteer }) {
  byId("door-section").hidden = IS_READ_ONLY || !volunteer?.can_approve;
  const numWaiting = node.is_running ? (node.aggregator?.num_applicants ?? 0) : 0;
  const verb = numWaiting === 1 ? "is" : "are";
  setText("num-applicants", numWaiting ? `${formatPcs(numWaiting)} ${verb} waiting for your approval.` : "Nobody is waiting.");
  byId("review-waiting").hidden = !numWaiting;
}

function listenToDoor() {
  byId("review-thread").onclick = () => previewApproval(byId("thread").value);
  byId("review-waiting").onclick = () => previewApproval(null);
  byId("thread").oninput = () => (byId("approval").hidden = true);
}
