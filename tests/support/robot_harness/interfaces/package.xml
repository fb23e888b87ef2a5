<?xml version="1.0"?>
<package format="3">
  <name>{package}</name>
  <version>1.0.0</version>
  <description>Interfaces of the reference robot</description>
  <maintainer email="tests@example.org">Orderwire</maintainer>
  <license>Apache-2.0</license>
  <depend>action_msgs</depend>
  <member_of_group>rosidl_interface_packages</member_of_group>
  <export><build_type>ament_cmake</build_type></export>
</package>
