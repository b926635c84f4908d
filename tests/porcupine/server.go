package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
)

// server is the key-value server, through its JSON gateway. Membership changes follow
// docs/operations/membership.md.
type server struct{ program string }

func (server) groups() int        { return 1 }
func (server) bootstrap(*cluster) {}

func peerURL(m *member) string { return "http://" + m.Address() + peerPort }

func (s server) command(c *cluster, m *member) []string {
	var initial []string
	for _, peer := range c.members {
		initial = append(initial, peer.name()+"="+peerURL(peer))
	}
	state, clientURL := "existing", "http://"+m.Address()+clientPort
	if c.isNew {
		state = "new"
	}
	return []string{
		s.program, "serve", "--name", m.name(), "--data-dir", m.dataDir(),
		"--listen-client-urls", clientURL, "--advertise-client-urls", clientURL,
		"--listen-peer-urls", peerURL(m), "--initial-advertise-peer-urls", peerURL(m),
		"--initial-cluster", strings.Join(initial, ","), "--initial-cluster-state", state,
		// As in node/src/settings.rs.
		"--heartbeat-interval", "40", "--election-timeout", "400",
		"--log-segment-bytes", "131072", "--log-keep-bytes", "16384", "--log-bytes-max", "65536",
	}
}

// By docs/troubleshooting/errors.md, these errors mean that a request had no effect.
var rejections = []string{"etcdserver: no leader", "etcdserver: leader changed", "etcdserver: too many requests", "etcdserver: rpc not supported for learner"}

func (server) call(ctx context.Context, m *member, path string, request, response any) error {
	err := post(ctx, m, 1, path, request, response)
	refusal, ok := errors.AsType[*failure](err)
	switch {
	case !ok:
		return err
	case slices.ContainsFunc(rejections, func(text string) bool { return strings.Contains(refusal.body, text) }):
		return fmt.Errorf("%w: %w", errRejected, err)
	case refusal.status == http.StatusServiceUnavailable || refusal.status == http.StatusGatewayTimeout:
		return err
	}
	return fmt.Errorf("%w: %w", errUnexpected, err)
}

type rangeResponse struct{ Kvs []struct{ Value []byte } }

func (r rangeResponse) value() string {
	if len(r.Kvs) == 0 {
		return ""
	}
	return string(r.Kvs[0].Value)
}

func (s server) read(ctx context.Context, m *member, key int, isStale bool) (string, error) {
	var response rangeResponse
	err := s.call(ctx, m, "/v3/kv/range", object{"key": []byte(strconv.Itoa(key)), "serializable": isStale}, &response)
	return response.value(), err
}

func (s server) write(ctx context.Context, m *member, w write) (string, error) {
	key := []byte(strconv.Itoa(w.Key))
	if w.Expect == nil {
		var response struct {
			Previous struct{ Value []byte } `json:"prev_kv"`
		}
		err := s.call(ctx, m, "/v3/kv/put", object{"key": key, "value": []byte(w.Value), "prev_kv": true}, &response)
		return string(response.Previous.Value), err
	}
	compare := object{"key": key, "target": "VALUE", "value": []byte(*w.Expect)}
	if *w.Expect == "" {
		compare = object{"key": key, "target": "VERSION", "version": 0}
	}
	get, put := object{"request_range": object{"key": key}}, object{"request_put": object{"key": key, "value": []byte(w.Value)}}
	var response struct {
		Responses [1]struct {
			Range rangeResponse `json:"response_range"`
		}
	}
	err := s.call(ctx, m, "/v3/kv/txn", object{"compare": []object{compare}, "success": []object{get, put}, "failure": []object{get}}, &response)
	return response.Responses[0].Range.value(), err
}

type serverMember struct {
	ID        uint64 `json:",string"`
	PeerURLs  []string
	IsLearner bool
}

func (server) members(ctx context.Context, m *member) ([]serverMember, error) {
	var response struct{ Members []serverMember }
	err := post(ctx, m, 1, "/v3/cluster/member/list", object{"linearizable": true}, &response)
	return response.Members, err
}

func (s server) status(ctx context.Context, m *member, _ int) (result status, err error) {
	var response struct {
		Header struct {
			ID uint64 `json:"member_id,string"`
		}
		Leader uint64 `json:",string"`
	}
	if err = post(ctx, m, 1, "/v3/maintenance/status", object{}, &response); err != nil {
		return result, err
	}
	result = status{id: response.Header.ID, isLeader: response.Leader == response.Header.ID}
	members, err := s.members(ctx, m)
	for _, member := range members {
		if member.IsLearner {
			result.learners++
		} else {
			result.voters = append(result.voters, member.ID)
		}
	}
	return result, err
}

func (s server) transfer(ctx context.Context, leader, to *member, group int) error {
	successor, err := s.status(ctx, to, group)
	if err != nil {
		return err
	}
	return post(ctx, leader, 1, "/v3/maintenance/transfer-leadership", object{"targetID": fmt.Sprint(successor.id)}, nil)
}

func (s server) exchange(c *cluster, old, joiner *member) {
	s.add(c, joiner)
	c.awaitHealthy()
	old.mayExit.Store(true)
	s.remove(c, old)
	c.retire(old)
}

func (s server) replaceWiped(c *cluster, old, joiner *member) {
	s.remove(c, old)
	s.add(c, joiner)
}

func (s server) add(c *cluster, joiner *member) {
	s.change(c, "add", joiner, func(found *serverMember) object {
		if found != nil {
			return nil
		}
		return object{"peerURLs": []string{peerURL(joiner)}, "isLearner": true}
	})
	c.admit(joiner)
	s.change(c, "promote", joiner, func(found *serverMember) object {
		if found == nil {
			abort(errors.New("an added member is missing"))
		} else if !found.IsLearner {
			return nil
		}
		return object{"ID": fmt.Sprint(found.ID)}
	})
}

func (s server) remove(c *cluster, old *member) {
	s.change(c, "remove", old, func(found *serverMember) object {
		if found == nil {
			return nil
		}
		return object{"ID": fmt.Sprint(found.ID)}
	})
}

// change sends a membership request until `request` returns nil for the entry of the subject.
func (s server) change(c *cluster, verb string, subject *member, request func(found *serverMember) object) {
	c.retry(verb+" a member", func(ctx context.Context) error {
		via := pick(c.rng, c.except(subject))
		members, err := s.members(ctx, via)
		if err != nil {
			return err
		}
		var found *serverMember
		for _, member := range members {
			if slices.Contains(member.PeerURLs, peerURL(subject)) {
				found = &member
			}
		}
		if body := request(found); body != nil {
			return post(ctx, via, 1, "/v3/cluster/member/"+verb, body, nil)
		}
		return nil
	})
}
