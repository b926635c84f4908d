// Puts heavy but legitimate load on one connection of etcd's client. Every valid request must
// succeed, and the connection must stay open.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const timeout = 5 * time.Minute

type scenario func(ctx context.Context, client *clientv3.Client) error

// parallel runs the jobs 0 to count-1 on a number of goroutines, and reports their failures.
func parallel(count, workers int, job func(int) error) error {
	var next, failures atomic.Int64
	var first error
	var group sync.WaitGroup
	for range workers {
		group.Go(func() {
			for at := int(next.Add(1)) - 1; at < count; at = int(next.Add(1)) - 1 {
				if err := job(at); err != nil && failures.Add(1) == 1 {
					first = err
				}
			}
		})
	}
	group.Wait()
	if first != nil {
		return fmt.Errorf("%d of %d failed: %w", failures.Load(), count, first)
	}
	return nil
}

func memoryBudget(endpoint string) (int, error) {
	response, err := http.Get("http://" + endpoint + "/metrics")
	if err != nil {
		return 0, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err != nil {
		return 0, err
	}
	match := regexp.MustCompile(`(?m)^kontiki_client_memory_max_bytes (\d+)`).FindSubmatch(text)
	if match == nil {
		return 0, fmt.Errorf("%s reports no memory budget", endpoint)
	}
	return strconv.Atoi(string(match[1]))
}

// largePuts starts more puts at once than fit in the connection's quarter of the memory budget.
func largePuts(ctx context.Context, client *clientv3.Client) error {
	budget, err := memoryBudget(client.Endpoints()[0])
	if err != nil {
		return err
	}
	value := strings.Repeat("v", 1_000_000)
	count := budget/4/len(value) + 40
	return parallel(count, count, func(int) error {
		_, err := client.Put(ctx, "load/large", value)
		return err
	})
}

// manyLeases renews 25,000 leases on one stream, which sends one DATA frame for each.
func manyLeases(ctx context.Context, client *clientv3.Client) error {
	leases := make([]clientv3.LeaseID, 25_000)
	err := parallel(len(leases), 256, func(at int) error {
		granted, err := client.Grant(ctx, 3600)
		if err == nil {
			leases[at] = granted.ID
		}
		return err
	})
	if err != nil {
		return err
	}
	channels := make([]<-chan *clientv3.LeaseKeepAliveResponse, len(leases))
	for at, lease := range leases {
		if channels[at], err = client.KeepAlive(ctx, lease); err != nil {
			return err
		}
	}
	return parallel(len(channels), 1, func(at int) error {
		if <-channels[at] == nil {
			return fmt.Errorf("the keepalive channel of lease %x is closed", leases[at])
		}
		return nil
	})
}

// manyRejections sends requests that the server rejects while their data is still in flight.
func manyRejections(ctx context.Context, client *clientv3.Client) error {
	value := strings.Repeat("v", 2_200_000)
	return parallel(600, 100, func(int) error {
		_, err := client.Put(ctx, "load/rejected", value)
		if status.Code(err) != codes.ResourceExhausted {
			return fmt.Errorf("an oversized put returned %v", err)
		}
		return nil
	})
}

// run gives a scenario its own connection, and fails if the client had to reconnect.
func run(endpoint string, load scenario) error {
	var dials atomic.Int64
	dial := func(ctx context.Context, _ string) (net.Conn, error) {
		dials.Add(1)
		return new(net.Dialer).DialContext(ctx, "tcp", endpoint)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints:          []string{endpoint},
		DialTimeout:        timeout, // also the time limit for the first renewal of a lease
		DialOptions:        []grpc.DialOption{grpc.WithContextDialer(dial)},
		MaxCallSendMsgSize: 4 << 20,
		Logger:             zap.NewNop(),
	})
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if err := load(ctx, client); err != nil {
		return err
	}
	if _, err := client.Get(ctx, "load/none"); err != nil {
		return err
	}
	if dials.Load() != 1 {
		return fmt.Errorf("the client connected %d times", dials.Load())
	}
	return nil
}

func main() {
	failed := false
	for _, it := range []struct {
		name string
		load scenario
	}{{"large puts", largePuts}, {"many rejections", manyRejections}, {"many leases", manyLeases}} {
		if err := run(os.Args[1], it.load); err != nil {
			log.Printf("%s: %v", it.name, err)
			failed = true
		}
	}
	if failed {
		os.Exit(1)
	}
	fmt.Println("go under load: ok")
}
