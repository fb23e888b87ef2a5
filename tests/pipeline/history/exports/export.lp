# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z
# DDL
CREATE DATABASE telegraf WITH NAME autogen
# DML
# CONTEXT-DATABASE:telegraf
# CONTEXT-RETENTION-POLICY:autogen
# writing wal data
mqtt_consumer,host=nas,topic=zigbee2mqtt/Living\ room\,\ north battery=87 1729757700000000000
mqtt_consumer,host=nas,topic=zigbee2mqtt/Living\ room\,\ north update_installed_version=3 1729757700000000000
mqtt_consumer,host=nas,topic=shellies/pump/relay/0/power value=41.5 1729757700000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Total=80 1729757700000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Total=80.25 1729757760000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Power_0=1500 1729757700000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Power_0=1400 1729757760000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Power_1=20.5 1729757700000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR ENERGY_Power_1=0 1729757760000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR DS18B20_Temperature=21.5 1729757700000000000
mqtt_consumer,host=nas,topic=tele/heater/SENSOR DS18B20_Temperature=22 1729757760000000000
mqtt_consumer,host=nas,topic=zigbee2mqtt/Living\ room\,\ north battery_low=false 1729757700000000000
