// Package robustness runs etcd's traffic generators and validators against any server that takes
// etcd's flags. It needs neither etcd's write-ahead log nor its failpoints.
//
// The validators want the requests in that log, so `rebuild` derives them from the history. On etcd,
// each scenario compares the result with the real log. `rebuild` does not backtrack: after "no request
// explains revision", first check whether it chose wrongly between two unanswered requests that delete
// the same key. Otherwise, that is a defect of the server.
package robustness

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/tests/v3/framework/e2e"
	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
)

var (
	list   = flag.Bool("scenarios", false, "print the names of all scenarios and exit")
	rounds = flag.Int("rounds", 3, "faults in each scenario")
)

type workload struct {
	name    string
	traffic traffic.Traffic
	rate    traffic.KeyValue
}

var workloads = []workload{
	{"etcd-put", traffic.EtcdPut, traffic.KeyValueHigh},
	{"etcd-leases", traffic.EtcdPutDeleteLease, traffic.KeyValueMedium},
	{"kubernetes", traffic.Kubernetes, traffic.KeyValueHigh},
	{"kubernetes-churn", traffic.KubernetesCreateDelete, traffic.KeyValueMedium},
}

func TestMain(m *testing.M) {
	e2e.InitFlags()
	if *list {
		fmt.Println("TestControlStaleReads\nTestControlForgedHistories\nTestUnseenRevision")
		for _, w := range workloads {
			for _, f := range faults {
				fmt.Printf("TestFaults/%s_%s\n", f.name, w.name)
			}
		}
		return
	}
	os.Exit(m.Run())
}

func TestFaults(t *testing.T) {
	for _, w := range workloads {
		for _, f := range faults {
			t.Run(f.name+"_"+w.name, func(t *testing.T) {
				c := startCluster(t, f.etcdProxy)
				h := c.record(w, func() {
					for range min(*rounds, f.roundsMax) {
						time.Sleep(between(700, 1300))
						f.inject(c)
						c.awaitAll()
					}
				})
				t.Logf("STATS %s snapshots=%d", h.stats(), c.snapshotsInstalled())
				if err := h.judge(c.lg); err != nil {
					dir := os.Getenv("REPORT_DIR")
					require.NoError(t, errors.Join(err, h.save(c.lg, dir)), "the history is in %s", dir)
				}
				if f.name == "snapshot" {
					require.Positive(t, c.snapshotsInstalled(), "no member has installed a snapshot")
				}
				c.compareWithWAL(h)
			})
		}
	}
}

type cluster struct {
	*e2e.EtcdProcessCluster
	t       *testing.T
	lg      *zap.Logger
	network *network
	start   time.Time
	ids     identity.Provider
	clients *client.ClientSet // recorded clients of the faults
	plain   []*clientv3.Client
	logs    map[e2e.LogsExpect]string
}

// startCluster starts three members with small logs, so that they often need snapshots.
func startCluster(t *testing.T, etcdProxy bool) *cluster {
	c := &cluster{t: t, lg: zaptest.NewLogger(t), ids: identity.NewIDProvider(), logs: map[e2e.LogsExpect]string{}}
	config := e2e.NewConfig(
		e2e.WithIsPeerTLS(etcdProxy), e2e.WithPeerProxy(etcdProxy),
		e2e.WithSnapshotCount(50), e2e.WithSnapshotCatchUpEntries(100),
		e2e.WithWatchProcessNotifyInterval(100*time.Millisecond),
		e2e.WithEnvVars(map[string]string{
			"KONTIKI_LOG_SEGMENT_BYTES": "16384",
			"KONTIKI_LOG_KEEP_BYTES":    "16384",
			"KONTIKI_LOG_BYTES_MAX":     "65536",
		}))
	config.ServerConfig.TickMs, config.ServerConfig.ElectionMs = 60, 600
	var err error
	c.EtcdProcessCluster, err = e2e.InitEtcdProcessCluster(t, config)
	require.NoError(t, err)
	if !etcdProxy {
		c.network = interpose(t, c.Procs)
	}
	t.Cleanup(c.finish)
	require.NoError(t, c.Start(c.within(time.Minute)))
	for _, p := range c.Procs {
		plain, err := clientv3.New(clientv3.Config{Endpoints: p.EndpointsGRPC(), Logger: zap.NewNop()})
		require.NoError(t, err)
		c.plain = append(c.plain, plain)
	}
	c.awaitAll()
	c.start = time.Now()
	c.clients = client.NewSet(c.ids, c.start)
	return c
}

func (c *cluster) finish() {
	for _, plain := range c.plain {
		plain.Close()
	}
	for i, p := range c.Procs {
		if p.IsRunning() {
			c.logs[p.Logs()] = fmt.Sprint("member ", i)
		}
	}
	c.Kill()
	c.ConcurrentStop()
	for log, name := range c.logs {
		if c.t.Failed() {
			c.t.Logf("log of %s:\n%s", name, strings.Join(log.Lines(), ""))
		}
	}
}

// record runs the workload for as long as `during` takes, and one second more.
func (c *cluster) record(w workload, during func()) *history {
	ctx, cancel := context.WithCancel(c.t.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	workers, watchers := client.NewSet(c.ids, c.start), client.NewSet(c.ids, c.start)
	over, lastRevision := make(chan report.FailpointInjection, 1), make(chan int64, 1)
	w.rate.MinimalQPS = 0 // a busy machine is no failure; history.judge requires a minimum of writes
	profile := traffic.Profile{KeyValue: &w.rate, Watch: &traffic.WatchDefault, Compaction: &traffic.CompactionDefault}
	running.Go(func() {
		defer close(lastRevision)
		lastRevision <- report.OperationsMaxRevision(
			traffic.SimulateTraffic(ctx, c.t, c.lg, c.EtcdProcessCluster, profile, steadyTraffic{w.traffic, c.t}, over, workers))
		time.AfterFunc(time.Minute, cancel) // for watchers that never get the last event
	})
	running.Go(func() {
		err := client.CollectClusterWatchEvents(ctx, client.CollectClusterWatchEventsParam{
			Lg: zap.NewNop(), Endpoints: c.EndpointsGRPC(), MaxRevisionChan: lastRevision, ClientSet: watchers})
		if err != nil {
			c.t.Error(err)
		}
	})
	h := &history{uniqueRevisions: w.traffic.ExpectUniqueRevision()}
	stopLocalReads := c.readLocally(ctx, h)
	defer stopLocalReads()
	time.Sleep(500 * time.Millisecond)
	begin := time.Since(c.start)
	during()
	end := time.Since(c.start)
	time.Sleep(time.Second)
	over <- report.FailpointInjection{Start: begin, End: end}
	running.Wait()
	stopLocalReads()
	require.False(c.t, c.t.Failed(), "the traffic did not finish")
	c.awaitAll()
	require.NoError(c.t, client.CheckEndOfTestHashKV(c.within(time.Minute), c.EtcdProcessCluster))
	h.reports = slices.Concat(workers.Reports(), watchers.Reports(), c.clients.Reports())
	return h
}

// steadyTraffic restarts etcd's compaction loop, which panics if the revision in a member's Status
// goes back. That breaks no documented guarantee, so it is only noted.
type steadyTraffic struct {
	traffic.Traffic
	t *testing.T
}

func (s steadyTraffic) RunCompactLoop(ctx context.Context, c *client.RecordingClient, param traffic.RunCompactLoopParam) {
	defer func() {
		if cause := recover(); cause == "invalid argument to Int63n" {
			s.t.Log("NOTE the revision in Status went back")
			s.RunCompactLoop(ctx, c, param)
		} else if cause != nil {
			panic(cause)
		}
	}()
	s.Traffic.RunCompactLoop(ctx, c, param)
}

// readLocally reads all keys from each member with the `serializable` option, which etcd's traffic
// never sets.
func (c *cluster) readLocally(ctx context.Context, h *history) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	h.localReads = make([][]*clientv3.GetResponse, len(c.plain))
	for i, plain := range c.plain {
		running.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(50 * time.Millisecond) {
				if answer, err := plain.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithSerializable()); err == nil {
					h.localReads[i] = append(h.localReads[i], answer)
				}
			}
		})
	}
	return func() { cancel(); running.Wait() }
}

// awaitAll waits until each member answers a linearizable read.
func (c *cluster) awaitAll() {
	for i, p := range c.Procs {
		require.True(c.t, p.IsRunning(), "member %d has exited", i)
		c.logs[p.Logs()] = fmt.Sprint("member ", i)
		c.retry(fmt.Sprint("read from member ", i), func(ctx context.Context) error {
			_, err := c.plain[i].Get(ctx, "alive")
			return err
		})
	}
}

func (c *cluster) leader() (index int) {
	c.retry("find the leader", func(ctx context.Context) error {
		for index = range c.plain {
			status, err := c.plain[index].Status(ctx, c.EndpointsGRPC()[index])
			if err == nil && status.Leader == status.Header.MemberId {
				return nil
			}
		}
		return fmt.Errorf("no leader")
	})
	return index
}

func (c *cluster) follower() int { return (c.leader() + 1 + rand.Intn(2)) % 3 }

func (c *cluster) retry(what string, try func(context.Context) error) {
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(100 * time.Millisecond) {
		err := try(c.within(2 * time.Second))
		if err == nil {
			return
		}
		require.True(c.t, time.Now().Before(deadline), "cannot %s: %v", what, err)
	}
}

func (c *cluster) within(limit time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(c.t.Context(), limit)
	c.t.Cleanup(cancel)
	return ctx
}

func (c *cluster) snapshotsInstalled() (count int) {
	for log := range c.logs {
		for _, line := range log.Lines() {
			if strings.Contains(line, `"snapshot installed`) || strings.Contains(line, `"applied snapshot"`) {
				count++
			}
		}
	}
	return count
}

// compareWithWAL tests the judge: if the server is etcd, its log and the rebuilt requests must
// produce the same events.
func (c *cluster) compareWithWAL(h *history) {
	if logs, _ := filepath.Glob(c.Procs[0].Config().DataDirPath + "/member/wal/*.wal"); len(logs) == 0 {
		return
	}
	logged, err := report.PersistedRequestsCluster(c.lg, c.EtcdProcessCluster)
	if err != nil {
		c.t.Logf("cannot compare with the WAL: %v", err)
		return
	}
	require.NoError(c.t, h.sameEventsAs(logged))
	c.t.Log("the rebuilt requests agree with the WAL")
}

func between(low, high int) time.Duration {
	return time.Duration(low+rand.Intn(high-low)) * time.Millisecond
}
