// Speaks to servers as programs do that have only gRPC and the .proto files.
#include <grpcpp/grpcpp.h>

#include <cstdlib>
#include <iostream>
#include <string>

#include "kv.grpc.pb.h"

using namespace etcdserverpb;

template <typename T>
void check(const char* what, const T& found, const T& wanted) {
  if (found == wanted) return;
  std::cerr << what << ": " << found << ", not " << wanted << "\n";
  std::exit(1);
}

// Calls a method, and ends the program if it is refused.
template <typename Method, typename Request, typename Response>
void call(KV::Stub& client, Method method, const Request& request, Response* response) {
  grpc::ClientContext context;
  context.set_deadline(std::chrono::system_clock::now() + std::chrono::seconds(30));
  const grpc::Status status = (client.*method)(&context, request, response);
  check("refusal", status.error_message(), std::string());
  check("code", int{status.error_code()}, 0);
}

int main(int, char** arguments) {
  // `ipv4:` takes a list. gRPC sends it whole as the host of each call.
  const auto target = std::string("ipv4:") + arguments[1];
  KV::Stub client(grpc::CreateChannel(target, grpc::InsecureChannelCredentials()));

  PutRequest put;
  put.set_value("1");
  for (const char* key : {"cpp/a", "cpp/b", "cpp/c"}) {
    PutResponse done;
    put.set_key(key);
    call(client, &KV::Stub::Put, put, &done);
  }
  RangeRequest get, two;
  RangeResponse got, range, gone;
  get.set_key("cpp/a");
  call(client, &KV::Stub::Range, get, &got);
  check("get", got.kvs(0).value(), std::string("1"));
  two.set_key("cpp/");
  two.set_range_end("cpp0");
  two.set_limit(2);
  call(client, &KV::Stub::Range, two, &range);
  check("range", range.kvs_size(), 2);
  check("the rest of the range", range.more() ? range.count() : 0, 3L);

  TxnRequest change;
  TxnResponse held, other;
  auto* is_one = change.add_compare();
  is_one->set_key("cpp/a");
  is_one->set_target(Compare::VALUE);
  is_one->set_value("1");
  put.set_key("cpp/a");
  put.set_value("2");
  *change.add_success()->mutable_request_put() = put;
  *change.add_failure()->mutable_request_range() = get;
  call(client, &KV::Stub::Txn, change, &held);
  check("a guard that holds", held.succeeded(), true);
  call(client, &KV::Stub::Txn, change, &other);
  check("a guard that does not hold", other.succeeded(), false);
  check("its other branch", other.responses(0).response_range().kvs(0).value(), std::string("2"));

  DeleteRangeRequest all;
  DeleteRangeResponse deleted;
  all.set_key("cpp/");
  all.set_range_end("cpp0");
  call(client, &KV::Stub::DeleteRange, all, &deleted);
  check("delete", deleted.deleted(), 3L);
  call(client, &KV::Stub::Range, get, &gone);
  check("get what is deleted", gone.kvs_size(), 0);
  std::cout << "grpc++ " << grpc::Version() << ": ok\n";
}
