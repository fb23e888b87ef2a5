// A Fast DDS writer or reader of serialised samples, one hexadecimal line each.
// Usage: fastdds_peer pub|sub TOPIC TYPE [reliable] [durable] [keyed] [exclusive]
//                    [localhost] [immortal] [waits]
// `localhost` is ROS_LOCALHOST_ONLY on Humble. With `waits`, a writer first waits for a reader.
#include <fastdds/dds/domain/DomainParticipant.hpp>
#include <fastdds/dds/domain/DomainParticipantFactory.hpp>
#include <fastdds/dds/publisher/DataWriter.hpp>
#include <fastdds/dds/publisher/Publisher.hpp>
#include <fastdds/dds/subscriber/DataReader.hpp>
#include <fastdds/dds/subscriber/SampleInfo.hpp>
#include <fastdds/dds/subscriber/Subscriber.hpp>
#include <fastdds/rtps/transport/UDPv4TransportDescriptor.h>

#include <iostream>
#include <set>
#include <thread>

using namespace eprosima::fastdds::dds;
using eprosima::fastrtps::rtps::SerializedPayload_t;
using Bytes = std::vector<unsigned char>;

struct Serialised : TopicDataType {
    bool serialize(void* data, SerializedPayload_t* payload) override {
        auto& bytes = *static_cast<Bytes*>(data);
        std::copy(bytes.begin(), bytes.end(), payload->data);
        payload->length = bytes.size();
        payload->encapsulation = bytes[1];
        return true;
    }
    bool deserialize(SerializedPayload_t* payload, void* data) override {
        static_cast<Bytes*>(data)->assign(payload->data, payload->data + payload->length);
        return true;
    }
    std::function<uint32_t()> getSerializedSizeProvider(void* data) override {
        return [data] { return static_cast<Bytes*>(data)->size(); };
    }
    void* createData() override { return new Bytes; }
    void deleteData(void* data) override { delete static_cast<Bytes*>(data); }
    bool getKey(void* data, InstanceHandle_t* handle, bool) override {
        handle->value[0] = static_cast<Bytes*>(data)->at(4);
        return true;
    }
};

int main(int argc, char** argv) {
    std::set<std::string> flags(argv + 4, argv + argc);
    TypeSupport type(new Serialised);
    type->setName(argv[3]);
    type->m_typeSize = 1024;
    type->m_isGetKeyDefined = flags.count("keyed");
    DomainParticipantQos udp_only;  // shared memory would leave the network namespace
    udp_only.transport().use_builtin_transports = false;
    auto udp = std::make_shared<eprosima::fastdds::rtps::UDPv4TransportDescriptor>();
    if (flags.count("localhost")) udp->interfaceWhiteList.push_back("127.0.0.1");
    udp_only.transport().user_transports.push_back(udp);
    if (flags.count("immortal"))
        udp_only.wire_protocol().builtin.discovery_config.leaseDuration = {3600, 0};
    auto* participant = DomainParticipantFactory::get_instance()->create_participant(0, udp_only);
    type.register_type(participant);
    auto* topic = participant->create_topic(argv[2], argv[3], TOPIC_QOS_DEFAULT);
    auto configured = [&](auto qos) {
        qos.reliability().kind =
            flags.count("reliable") ? RELIABLE_RELIABILITY_QOS : BEST_EFFORT_RELIABILITY_QOS;
        qos.durability().kind =
            flags.count("durable") ? TRANSIENT_LOCAL_DURABILITY_QOS : VOLATILE_DURABILITY_QOS;
        if (flags.count("exclusive")) qos.ownership().kind = EXCLUSIVE_OWNERSHIP_QOS;
        qos.history().depth = 100;
        qos.endpoint().history_memory_policy =
            eprosima::fastrtps::rtps::PREALLOCATED_WITH_REALLOC_MEMORY_MODE;
        return qos;
    };
    if (argv[1] == std::string("pub")) {
        auto* writer = participant->create_publisher(PUBLISHER_QOS_DEFAULT)
                           ->create_datawriter(topic, configured(DATAWRITER_QOS_DEFAULT));
        for (PublicationMatchedStatus status; flags.count("waits") && !status.current_count;) {
            std::this_thread::sleep_for(std::chrono::milliseconds(100));
            writer->get_publication_matched_status(status);
        }
        for (std::string line; std::getline(std::cin, line);) {
            Bytes bytes;
            for (size_t at = 0; at < line.size(); at += 2)
                bytes.push_back(std::stoi(line.substr(at, 2), nullptr, 16));
            writer->write(&bytes);
        }
        participant->delete_contained_entities();
        return 0;
    }
    auto* reader = participant->create_subscriber(SUBSCRIBER_QOS_DEFAULT)
                       ->create_datareader(topic, configured(DATAREADER_QOS_DEFAULT));
    Bytes bytes;
    for (SampleInfo info;; reader->wait_for_unread_message({1, 0})) {
        while (reader->take_next_sample(&bytes, &info) == ReturnCode_t::RETCODE_OK) {
            if (!info.valid_data) continue;
            for (auto byte : bytes) printf("%02x", byte);
            std::cout << std::endl;
        }
    }
}
