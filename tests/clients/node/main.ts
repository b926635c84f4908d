// Speaks to servers as programs do that use the package etcd3.
import { deepStrictEqual as check } from "node:assert";
import { Etcd3 } from "etcd3";
import manifest from "etcd3/package.json" with { type: "json" };

async function main(endpoints: string[]): Promise<void> {
  const client = new Etcd3({ hosts: endpoints });
  for (const key of ["node/a", "node/b", "node/c"]) await client.put(key).value("1");
  check(await client.get("node/a"), "1", "get");
  const range = await client.getAll().prefix("node/").limit(2).exec();
  check(range.kvs.map((kv) => kv.key.toString()), ["node/a", "node/b"], "range");
  check([range.more, range.count], [true, "3"], "the rest of the range");

  const held = await client.if("node/a", "Value", "==", "1").then(client.put("node/a").value("2")).commit();
  check(held.succeeded, true, "a guard that holds");
  const other = await client.if("node/a", "Value", "==", "1").else(client.get("node/a")).commit();
  check(other.succeeded, false, "a guard that does not hold");
  check(other.responses[0].response_range?.kvs[0].value.toString(), "2", "its other branch");

  check((await client.delete().prefix("node/")).deleted, "3", "delete");
  check(await client.get("node/a"), null, "get what is deleted");
  client.close();
  console.log(`etcd3 (Node) ${manifest.version}: ok`);
}

main(process.argv[2].split(",")).catch((error: unknown) => {
  console.error(error);
  process.exit(1);
});
