// Speaks to servers as programs do that use etcd's own client.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func check(what string, err error, found, wanted any) {
	if err != nil {
		log.Fatalf("%s: %v", what, err)
	}
	if fmt.Sprint(found) != fmt.Sprint(wanted) {
		log.Fatalf("%s: %v, not %v", what, found, wanted)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ",")})
	check("connect", err, nil, nil)
	defer client.Close()

	for _, key := range []string{"go/a", "go/b", "go/c"} {
		_, err = client.Put(ctx, key, "1")
		check("put", err, nil, nil)
	}
	got, err := client.Get(ctx, "go/a")
	check("get", err, values(got), "[go/a=1]")
	got, err = client.Get(ctx, "go/", clientv3.WithPrefix(), clientv3.WithLimit(2))
	check("range", err, values(got), "[go/a=1 go/b=1]")
	check("the rest of the range", nil, []any{got.More, got.Count}, "[true 3]")

	isOne := clientv3.Compare(clientv3.Value("go/a"), "=", "1")
	done, err := client.Txn(ctx).If(isOne).Then(clientv3.OpPut("go/a", "2")).Commit()
	check("a guard that holds", err, done.Succeeded, true)
	done, err = client.Txn(ctx).If(isOne).Else(clientv3.OpGet("go/a")).Commit()
	check("a guard that does not hold", err, done.Succeeded, false)
	check("its other branch", nil, string(done.Responses[0].GetResponseRange().Kvs[0].Value), "2")

	deleted, err := client.Delete(ctx, "go/", clientv3.WithPrefix())
	check("delete", err, deleted.Deleted, 3)
	got, err = client.Get(ctx, "go/a")
	check("get what is deleted", err, values(got), "[]")
	fmt.Printf("go %s: ok\n", version.Version)
}

func values(response *clientv3.GetResponse) []string {
	found := []string{}
	for _, kv := range response.Kvs {
		found = append(found, fmt.Sprintf("%s=%s", kv.Key, kv.Value))
	}
	return found
}
