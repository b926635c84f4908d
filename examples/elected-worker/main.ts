// Elects one active worker, with automatic failover. Usage: `node main.ts ENDPOINTS NAME`.
import { type Campaign, Etcd3 } from "etcd3";

const [endpoints, name] = process.argv.slice(2);
const client = new Etcd3({ hosts: endpoints.split(",") });
const election = client.election("worker", 5); // seconds until a dead worker is replaced
let campaign: Campaign;

function run(): void {
  let timer: NodeJS.Timeout | undefined;
  campaign = election.campaign(name);
  campaign.on("elected", () => {
    console.log(`${name} is the leader`);
    timer = setInterval(() => work().catch(console.error), 1000);
  });
  // Leadership was lost or the cluster is unreachable. Stop working and campaign again.
  campaign.on("error", () => {
    clearInterval(timer);
    setTimeout(run, 1000);
  });
}

// Leadership can be lost at any time, so each write is conditional on the campaign key.
async function work(): Promise<void> {
  await client
    .if(await campaign.getCampaignKey(), "Create", ">", 0)
    .then(client.put("worker/last").value(`${name}, ${new Date().toISOString()}`))
    .commit();
}

// Resign on shutdown, so that another worker takes over immediately.
process.once("SIGTERM", () => {
  campaign.resign().finally(() => process.exit());
});
run();
