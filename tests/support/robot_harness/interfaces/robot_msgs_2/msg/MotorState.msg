std_msgs/Header header
float32 current
float32 temperature
Winding[] windings
uint16 faults
