import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.kv.GetResponse;
import io.etcd.jetcd.op.Cmp;
import io.etcd.jetcd.op.CmpTarget;
import io.etcd.jetcd.op.Op;
import io.etcd.jetcd.options.DeleteOption;
import io.etcd.jetcd.options.GetOption;
import io.etcd.jetcd.options.PutOption;

/** Speaks to servers as programs do that use jetcd. */
void main(String[] args) throws Exception {
    String[] urls = Stream.of(args[0].split(",")).map("http://"::concat).toArray(String[]::new);
    try (Client client = Client.builder().endpoints(urls).build()) {
        use(client);
    }
    var jar = Client.class.getProtectionDomain().getCodeSource().getLocation().getPath();
    IO.println("jetcd " + jar.replaceAll(".*jetcd-core-(.*)[.]jar", "$1") + ": ok");
}

void use(Client client) throws Exception {
    var kv = client.getKVClient();
    var a = bytes("java/a");
    for (var key : List.of("java/a", "java/b", "java/c")) kv.put(bytes(key), bytes("1")).get();
    check("get", values(kv.get(a).get()), List.of("java/a=1"));
    var two = GetOption.builder().isPrefix(true).withLimit(2).build();
    var range = kv.get(bytes("java/"), two).get();
    check("range", values(range), List.of("java/a=1", "java/b=1"));
    check("the rest of the range", List.of(range.isMore(), range.getCount()), List.of(true, 3L));

    var isOne = new Cmp(a, Cmp.Op.EQUAL, CmpTarget.value(bytes("1")));
    var put = Op.put(a, bytes("2"), PutOption.DEFAULT);
    check("a guard that holds", kv.txn().If(isOne).Then(put).commit().get().isSucceeded(), true);
    var other = kv.txn().If(isOne).Else(Op.get(a, GetOption.DEFAULT)).commit().get();
    check("a guard that does not hold", other.isSucceeded(), false);
    check("its other branch", values(other.getGetResponses().get(0)), List.of("java/a=2"));

    var all = DeleteOption.builder().isPrefix(true).build();
    check("delete", kv.delete(bytes("java/"), all).get().getDeleted(), 3L);
    check("get what is deleted", values(kv.get(a).get()), List.of());
}

ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
}

List<String> values(GetResponse response) {
    return response.getKvs().stream().map(kv -> kv.getKey() + "=" + kv.getValue()).toList();
}

void check(String what, Object found, Object wanted) {
    if (!found.equals(wanted)) throw new AssertionError(what + ": " + found + ", not " + wanted);
}
